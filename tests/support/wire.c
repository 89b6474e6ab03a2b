/* A router with a distance, for kernels without netem. hosts.py builds and starts it.
 *
 *     wire DELAY_US MBIT LOSS FD...
 *
 * The n-th FD is the TUN device of the host 10.78.0.n. A packet is lost with the probability LOSS. Otherwise it waits
 * for its sender's link of MBIT (0: no limit), and arrives DELAY_US later. The router ends with its standard input.
 */
#define _GNU_SOURCE
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

#define MAX_HOSTS 63
#define QUEUE_S 0.05 /* A link drops packets that would wait longer. */
#define RECEIVER 19  /* In an IPv4 header, the last byte of the destination. */

struct packet { struct packet *next; double due; int size; unsigned char data[]; };
struct link { struct packet *first, *last; double free_at; };

static struct link links[MAX_HOSTS + 1];
static struct pollfd fds[MAX_HOSTS + 1] = {{STDIN_FILENO, POLLIN, 0}};
static double delay_s, bytes_per_s, loss;
static int hosts;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

/* Queue the packets that a host has sent. */
static void receive(int device, struct link *link) {
    static unsigned char data[65536];
    int size;
    while ((size = read(device, data, sizeof data)) > 0) {
        double time = now();
        if (data[0] >> 4 != 4 || data[RECEIVER] < 1 || data[RECEIVER] > hosts) continue;
        if (link->free_at > time + QUEUE_S || drand48() < loss) continue;
        if (link->free_at < time) link->free_at = time;
        if (bytes_per_s) link->free_at += size / bytes_per_s;
        struct packet *packet = malloc(sizeof *packet + size);
        *packet = (struct packet){NULL, link->free_at + delay_s, size};
        memcpy(packet->data, data, size);
        if (link->first) link->last->next = packet;
        else link->first = packet;
        link->last = packet;
    }
}

/* Pass on the packets that are due. */
static void deliver(struct link *link) {
    struct packet *packet;
    while ((packet = link->first) && packet->due <= now()) {
        (void)!write(fds[packet->data[RECEIVER]].fd, packet->data, packet->size);
        link->first = packet->next;
        free(packet);
    }
}

int main(int argc, char **argv) {
    delay_s = atof(argv[1]) / 1e6;
    bytes_per_s = atof(argv[2]) * 1e6 / 8;
    loss = atof(argv[3]);
    hosts = argc - 4;
    for (int host = 1; host <= hosts; host++) fds[host] = (struct pollfd){atoi(argv[host + 3]), POLLIN, 0};
    prctl(PR_SET_TIMERSLACK, 1);
    while (!fds[0].revents) {
        double next = now() + 0.5;
        for (int host = 1; host <= hosts; host++) {
            struct link *link = &links[host];
            if (fds[host].revents) receive(fds[host].fd, link);
            deliver(link);
            if (link->first && link->first->due < next) next = link->first->due;
        }
        double wait_s = next - now();
        ppoll(fds, hosts + 1, &(struct timespec){0, wait_s > 0 ? wait_s * 1e9 : 0}, NULL);
    }
}
