// Sends requests to etcd, as load.py does for txraft. A client in Python would be slower than etcd.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
)

var (
	server      = flag.String("server", "", "host:port; for insist, several with commas")
	kind        = flag.String("kind", "write", "write, read, backup, or insist")
	operations  = flag.Int("operations", 1, "number of requests")
	connections = flag.Int("connections", 1, "number of connections")
	inFlight    = flag.Int("in-flight", 1, "requests in flight on each connection")
	valueBytes  = flag.Int("value-bytes", 100, "size of a value")
	keys        = flag.Int("keys", 10000, "number of different keys")
	seconds     = flag.Float64("seconds", 0, "send for this time instead of a number of requests, and count the failures")
	pauseS      = flag.Float64("pause-s", 0, "the longest random pause before a request")
	tlsDir      = flag.String("tls-dir", "", "directory with client.pem, client.key and ca.pem")
	timeout     = flag.Duration("timeout", 5*time.Second, "for insist, the time after which a request is repeated")
)

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func encryption() *tls.Config {
	if *tlsDir == "" {
		return nil
	}
	authorities := x509.NewCertPool()
	authorities.AppendCertsFromPEM(must(os.ReadFile(*tlsDir + "/ca.pem")))
	own := must(tls.LoadX509KeyPair(*tlsDir+"/client.pem", *tlsDir+"/client.key"))
	return &tls.Config{RootCAs: authorities, Certificates: []tls.Certificate{own}}
}

func ask(client *clientv3.Client, value string) (latency float64, err error) {
	key := fmt.Sprintf("key:%012d", rand.Intn(*keys))
	asked := time.Now()
	if *kind == "read" {
		_, err = client.Get(context.Background(), key)
	} else {
		_, err = client.Put(context.Background(), key, value)
	}
	return time.Since(asked).Seconds(), err
}

// insist makes one write for each line of the input, and repeats it until it succeeds. The keepalive is etcdctl's.
func insist() {
	client := must(clientv3.New(clientv3.Config{
		Endpoints:            strings.Split(*server, ","),
		TLS:                  encryption(),
		DialTimeout:          2 * time.Second,
		DialKeepAliveTime:    2 * time.Second,
		DialKeepAliveTimeout: 6 * time.Second,
	}))
	put := func() error {
		ctx, cancel := context.WithTimeout(context.Background(), *timeout)
		defer cancel()
		_, err := client.Put(ctx, "account", "20")
		return err
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		for put() != nil {
			time.Sleep(2 * time.Millisecond)
		}
		fmt.Println("ok")
	}
}

func main() {
	flag.Parse()
	if *kind == "insist" {
		insist()
		return
	}
	ctx := context.Background()
	clients := make([]*clientv3.Client, *connections)
	for i := range clients {
		clients[i] = must(clientv3.New(clientv3.Config{Endpoints: []string{*server}, TLS: encryption()}))
		must(clients[i].Get(ctx, "connect"))
	}
	if *kind == "backup" {
		must(io.Copy(io.Discard, must(clients[0].Snapshot(ctx))))
		return
	}
	value := strings.Repeat("v", *valueBytes)
	latencies, failures := make([]float64, 0, *operations), []string{}
	var sent atomic.Int64
	var noting sync.Mutex
	var running sync.WaitGroup
	began := time.Now()
	for i := 0; i < *connections**inFlight; i++ {
		running.Add(1)
		go func(client *clientv3.Client) {
			defer running.Done()
			for sent.Add(1) <= int64(*operations) || time.Since(began).Seconds() < *seconds {
				time.Sleep(time.Duration(rand.Float64() * *pauseS * float64(time.Second)))
				latency, err := ask(client, value)
				noting.Lock()
				if err != nil && *seconds > 0 {
					failures = append(failures, err.Error())
				} else {
					latencies = append(latencies, must(latency, err))
				}
				noting.Unlock()
			}
		}(clients[i%*connections])
	}
	running.Wait()
	took := time.Since(began).Seconds()
	sort.Float64s(latencies)
	result := map[string]any{"operations": len(latencies), "seconds": took, "latencies": latencies, "failures": failures}
	json.NewEncoder(os.Stdout).Encode(result)
}
