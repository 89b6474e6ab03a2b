// Writes with one of the clients for Node.js: node redis_clients.mjs CLIENT PORT...
//
// Each line of standard input is a key. The answer is a line, too: OK, or the message of the error.

import readline from "node:readline";
import Redis from "ioredis";
import { createClient, createCluster } from "redis";

const clients = {
  async ioredis(ports) {
    return new Redis(ports[0]);
  },
  async "ioredis cluster"(ports) {
    return new Redis.Cluster(ports.map((port) => ({ host: "127.0.0.1", port })));
  },
  async "node-redis"(ports) {
    return createClient({ url: `redis://127.0.0.1:${ports[0]}` }).on("error", console.error).connect();
  },
  async "node-redis cluster"(ports) {
    const rootNodes = ports.map((port) => ({ url: `redis://127.0.0.1:${port}` }));
    const cluster = createCluster({ rootNodes, topologyRefreshOnReconnectionAttemptStrategy: 100 });
    await cluster.on("error", console.error).connect();
    return cluster;
  },
};

const [name, ...ports] = process.argv.slice(2);
const client = await clients[name](ports.map(Number));

for await (const key of readline.createInterface({ input: process.stdin })) {
  try {
    await Promise.all([client.set(key, key), client.set(`{${key}} 2`, key)]);
    await client.multi().set(`{${key}} 3`, key).get(key).exec();
    console.log((await client.get(key)) === key ? "OK" : "the value is wrong");
  } catch (error) {
    console.log(error.message);
  }
}
process.exit();
