/* Carries IPv4 packets between the hosts of a lab, with a rate, a delay, loss and faults.
 *
 *     relay HOSTS BITS_PER_SECOND ONE_WAY_SECONDS LOSS SEED        (a rate of 0 is unlimited)
 *
 * It makes the tun devices port0, port1, ...; the host behind port i has an address that ends in
 * i + 1. A packet passes its sender's uplink, the delay, and its receiver's downlink. Each link has
 * a queue that drops what would wait longer than QUEUE.
 *
 * The devices offload segmentation, so one read brings up to 64 KiB of TCP: that makes the relay
 * cheap. Rate, loss and the size limit still apply to each segment of at most 1500 bytes, and a
 * packet is cut where one of its segments is dropped.
 *
 * relay.py sends one command a line, and gets the counts of segments as the answer. The relay
 * ends with its input, so it does not outlive a lab that was killed.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <linux/virtio_net.h>
#include <math.h>
#include <netinet/ip.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

#define MOST_HOSTS 250
#define QUEUE 0.1     /* Seconds, as the token buckets of a lab without a relay have. */
#define PIECE 0.001   /* Seconds of a link that arrive at once, at most. */
#define TICK 0.0005   /* The shortest sleep: waking for each packet would double the cost. */
#define ETHERNET 14   /* Bytes of each segment that a token bucket counts and tun does not have. */
#define BUCKETS 4096

/* What tun reads and writes. The pad aligns the IP header. */
struct frame {
    uint16_t pad;
    struct virtio_net_hdr offload;
    uint8_t ip[];
};

struct packet {
    struct packet *next;
    double due;
    int to, bytes, segments, wire_bytes;
    struct frame *frame;
};

struct link {
    struct packet *first, *last;
    double free_at;
};

struct host {
    struct link up, down;
    uint64_t random; /* One stream for each sender: its losses do not depend on the others. */
    int device, cut;
};

struct connection {
    struct connection *next;
    uint64_t low, high;
    double seen;
    int forgotten;
};

static struct host hosts[MOST_HOSTS];
static struct connection *connections[BUCKETS];
static int N;
static double rate, delay, loss, largest = INFINITY, idle = INFINITY;
static long delivered, lost, overflowed, blocked;

static void fail(const char *what) {
    fprintf(stderr, "%s: %s\n", what, strerror(errno));
    exit(1);
}

static void *allocate(size_t bytes) {
    void *memory = malloc(bytes);
    if (!memory) fail("malloc");
    return memory;
}

static void *after_pad(struct frame *frame) {
    return (char *)frame + sizeof frame->pad;
}

static double clock_now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec + 1e-9 * t.tv_nsec;
}

/* Returns a number in [0, 1), by SplitMix64. */
static double uniform(uint64_t *state) {
    uint64_t z = *state += 0x9e3779b97f4a7c15;
    z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9;
    z = (z ^ z >> 27) * 0x94d049bb133111eb;
    return ((z ^ z >> 31) >> 11) * 0x1p-53;
}

static void push(struct link *link, struct packet *packet) {
    packet->next = NULL;
    *(link->first ? &link->last->next : &link->first) = packet;
    link->last = packet;
}

static struct packet *pop(struct link *link) {
    struct packet *packet = link->first;
    link->first = packet->next;
    return packet;
}

static void discard(struct packet *packet) {
    free(packet->frame);
    free(packet);
}

/* Takes the link's time for so many bytes; returns 0 if its queue is full. */
static int reserve(struct link *link, double now, int bytes) {
    if (link->free_at > now + QUEUE) return 0;
    link->free_at = fmax(link->free_at, now) + (rate ? 8.0 * bytes / rate : 0);
    return 1;
}

/* Returns whether the firewall knows this connection. Only a SYN brings back a forgotten one. */
static int known(const struct iphdr *ip, const struct tcphdr *tcp, double now) {
    uint64_t a = (uint64_t)ip->saddr << 16 | tcp->source, b = (uint64_t)ip->daddr << 16 | tcp->dest;
    uint64_t low = a < b ? a : b, high = a < b ? b : a;
    struct connection **bucket = &connections[(low * 31 + high) % BUCKETS], *found = *bucket;
    while (found && (found->low != low || found->high != high)) found = found->next;
    if (!found) {
        found = allocate(sizeof *found);
        *found = (struct connection){*bucket, low, high, now, 0};
        *bucket = found;
    }
    found->forgotten = !tcp->syn && (found->forgotten || now - found->seen > idle);
    found->seen = now;
    return !found->forgotten;
}

/* Makes the copied headers of a TCP packet true of a part of its payload. The TCP checksum stays
 * marked as offloaded, so the receiver does not test it. */
static void fit_headers(struct packet *packet, int headers, int offset, int is_last) {
    struct iphdr *ip = (struct iphdr *)packet->frame->ip;
    struct tcphdr *tcp = (struct tcphdr *)(packet->frame->ip + 4 * ip->ihl);
    uint32_t sum = 0;
    tcp->seq = htonl(ntohl(tcp->seq) + offset);
    if (!is_last) tcp->fin = tcp->psh = 0;
    ip->tot_len = htons(packet->bytes);
    ip->check = 0;
    for (int i = 0; i < 4 * ip->ihl; i += 2) sum += packet->frame->ip[i] << 8 | packet->frame->ip[i + 1];
    while (sum >> 16) sum = (sum & 0xffff) + (sum >> 16);
    ip->check = htons(~sum);
    packet->frame->offload.hdr_len = headers;
    if (packet->segments == 1) packet->frame->offload.gso_type = VIRTIO_NET_HDR_GSO_NONE;
}

/* Puts the segments of a packet that are not dropped on the sender's uplink. */
static void accept_packet(struct host *from, const struct frame *frame, int bytes, double now) {
    const struct iphdr *ip = (const struct iphdr *)frame->ip;
    const struct tcphdr *tcp = (const struct tcphdr *)(frame->ip + 4 * ip->ihl);
    int to = (int)(ntohl(ip->daddr) & 0xff) - 1;
    if (ip->version != 4 || to < 0 || to >= N) return;
    int is_large = frame->offload.gso_type != VIRTIO_NET_HDR_GSO_NONE;
    int headers = is_large ? 4 * ip->ihl + 4 * tcp->doff : 0;
    int payload = bytes - headers, step = is_large ? frame->offload.gso_size : payload;
    int is_open = !from->cut && !hosts[to].cut && (ip->protocol != IPPROTO_TCP || known(ip, tcp, now));
    /* The segments from `start` to `end` have passed, and wait to leave as one packet. */
    for (int at = 0, start = 0, end = 0, segments = 0; at < payload; at += step) {
        int size = payload - at < step ? payload - at : step;
        if (!is_open || headers + size > largest) blocked++;
        else if (loss && uniform(&from->random) < loss) lost++;
        else if (!reserve(&from->up, now, ETHERNET + headers + size)) overflowed++;
        else {
            if (!segments++) start = at;
            end = at + size;
            if (end < payload && (!rate || 8.0 * (end - start + step) <= PIECE * rate)) continue;
        }
        if (!segments) continue;
        struct packet *packet = allocate(sizeof *packet);
        *packet = (struct packet){
            .due = from->up.free_at + delay, .to = to, .bytes = headers + end - start,
            .segments = segments, .wire_bytes = segments * (ETHERNET + headers) + end - start,
            .frame = allocate(sizeof *frame + headers + end - start),
        };
        memcpy(packet->frame, frame, sizeof *frame + headers);
        memcpy(packet->frame->ip + headers, frame->ip + headers + start, end - start);
        if (is_large) fit_headers(packet, headers, start, end == payload);
        push(&from->up, packet);
        segments = 0;
    }
}

/* Moves packets whose delay is over to their downlinks, in the order in which they arrive.
 * Returns when the next one does. */
static double cross(double now) {
    for (;;) {
        struct link *next = NULL;
        for (struct host *host = hosts; host < hosts + N; host++)
            if (host->up.first && (!next || host->up.first->due < next->first->due)) next = &host->up;
        if (!next || next->first->due > now) return next ? next->first->due : INFINITY;
        struct packet *packet = pop(next);
        struct link *down = &hosts[packet->to].down;
        if (reserve(down, packet->due, packet->wire_bytes)) {
            packet->due = down->free_at;
            push(down, packet);
        } else {
            overflowed += packet->segments;
            discard(packet);
        }
    }
}

/* Gives a host the packets that have passed its downlink. Returns when the next one has. */
static double deliver(struct host *host, double now) {
    while (host->down.first && host->down.first->due <= now) {
        struct packet *packet = pop(&host->down);
        size_t bytes = sizeof packet->frame->offload + packet->bytes;
        if (host->cut) blocked += packet->segments;
        else if (write(host->device, after_pad(packet->frame), bytes) >= 0) delivered += packet->segments;
        else if (errno == EIO) blocked += packet->segments; /* The host has set its interface down. */
        else fail("writing a packet");
        discard(packet);
    }
    return host->down.first ? host->down.first->due : INFINITY;
}

static void receive(struct host *host, struct frame *frame) {
    /* A limit, so that a host which never pauses does not hold up the others' packets. */
    for (int i = 0; i < 64; i++) {
        ssize_t bytes = read(host->device, after_pad(frame), sizeof frame->offload + IP_MAXPACKET);
        if (bytes < 0 && errno == EAGAIN) return;
        if (bytes < 0) fail("reading a packet");
        accept_packet(host, frame, bytes - sizeof frame->offload, clock_now());
    }
}

static void answer(void) {
    printf("%ld %ld %ld %ld\n", delivered, lost, overflowed, blocked);
    fflush(stdout);
}

static void obey(void) {
    char line[128], word[16];
    double value;
    if (!fgets(line, sizeof line, stdin)) exit(0);
    errno = EINVAL;
    if (sscanf(line, "%15s %lf", word, &value) != 2) fail(line);
    int is_host = 0 <= value && value < N;
    if (!strcmp(word, "cut") && is_host) hosts[(int)value].cut = 1;
    else if (!strcmp(word, "restore") && is_host) hosts[(int)value].cut = 0;
    else if (!strcmp(word, "largest")) largest = value;
    else if (!strcmp(word, "idle")) idle = value;
    else if (strcmp(word, "count")) fail(line);
    answer();
}

static int make_device(int port) {
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
    int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    snprintf(request.ifr_name, IFNAMSIZ, "port%d", port);
    if (device < 0 || ioctl(device, TUNSETIFF, &request) < 0) fail("/dev/net/tun");
    if (ioctl(device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4) < 0) fail("offloads of tun");
    return device;
}

int main(int count, char **arguments) {
    struct pollfd inputs[MOST_HOSTS + 1];
    struct frame *frame = allocate(sizeof *frame + IP_MAXPACKET);
    errno = EINVAL;
    if (count != 6 || (N = atoi(arguments[1])) < 1 || N > MOST_HOSTS)
        fail("relay HOSTS BITS_PER_SECOND ONE_WAY_SECONDS LOSS SEED");
    rate = atof(arguments[2]), delay = atof(arguments[3]), loss = atof(arguments[4]);
    for (int i = 0; i < N; i++) {
        hosts[i].random = strtoull(arguments[5], NULL, 10) * MOST_HOSTS + i;
        hosts[i].device = make_device(i);
        inputs[i] = (struct pollfd){.fd = hosts[i].device, .events = POLLIN};
    }
    inputs[N] = (struct pollfd){.fd = STDIN_FILENO, .events = POLLIN};
    answer();
    for (;;) {
        double now = clock_now(), next = cross(now);
        for (int i = 0; i < N; i++) next = fmin(next, deliver(&hosts[i], now));
        double pause = fmin(fmax(next - clock_now(), TICK), 60);
        struct timespec timeout = {(time_t)pause, (long)(1e9 * fmod(pause, 1))};
        if (ppoll(inputs, N + 1, &timeout, NULL) < 0) fail("ppoll");
        if (inputs[N].revents) obey();
        for (int i = 0; i < N; i++)
            if (inputs[i].revents) receive(&hosts[i], frame);
    }
}
