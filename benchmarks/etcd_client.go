// Sends requests to one etcd server, as load.py does for txraft. A client in Python would be slower than etcd.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
)

var (
	server      = flag.String("server", "", "host:port")
	kind        = flag.String("kind", "write", "write, read, or backup")
	operations  = flag.Int("operations", 1, "number of requests")
	connections = flag.Int("connections", 1, "number of connections")
	inFlight    = flag.Int("in-flight", 1, "requests in flight on each connection")
	valueBytes  = flag.Int("value-bytes", 100, "size of a value")
	keys        = flag.Int("keys", 10000, "number of different keys")
)

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func main() {
	flag.Parse()
	ctx := context.Background()
	clients := make([]*clientv3.Client, *connections)
	for i := range clients {
		clients[i] = must(clientv3.New(clientv3.Config{Endpoints: []string{*server}}))
		must(clients[i].Get(ctx, "connect"))
	}
	if *kind == "backup" {
		must(io.Copy(io.Discard, must(clients[0].Snapshot(ctx))))
		return
	}
	value := strings.Repeat("v", *valueBytes)
	latencies := make([]float64, *operations)
	var sent atomic.Int64
	var running sync.WaitGroup
	began := time.Now()
	for i := 0; i < *connections**inFlight; i++ {
		running.Add(1)
		go func(client *clientv3.Client) {
			defer running.Done()
			for number := sent.Add(1) - 1; number < int64(*operations); number = sent.Add(1) - 1 {
				key := fmt.Sprintf("key:%012d", rand.Intn(*keys))
				asked := time.Now()
				if *kind == "read" {
					must(client.Get(ctx, key))
				} else {
					must(client.Put(ctx, key, value))
				}
				latencies[number] = time.Since(asked).Seconds()
			}
		}(clients[i%*connections])
	}
	running.Wait()
	json.NewEncoder(os.Stdout).Encode(map[string]any{"seconds": time.Since(began).Seconds(), "latencies": latencies})
}
