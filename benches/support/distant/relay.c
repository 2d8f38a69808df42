// A slow network between two TUN devices, "near" and "far", alike for TCP and UDP.
//
//   relay ROUND_TRIP_MS LOSS_PERCENT MBIT QUEUE_MS
//
// MBIT is the rate of a bottleneck, or 0 for none. The bottleneck drops packets that would wait for
// more than QUEUE_MS. The relay prints "ready" when the devices exist. When its standard input ends,
// it prints how many packets came from "near", and how many of them the bottleneck dropped.
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

enum { MTU = 1500, BATCH = 128, MILLISECOND = 1000000, SECOND = 1000000000 };

// Packets that are due within this time leave together, which saves most wakeups.
enum { SHORTEST_SLEEP = MILLISECOND / 4 };

struct packet {
    struct packet *next;
    int64_t due;
    ssize_t length;
    char bytes[MTU];
};

struct direction {
    int from, to;
    struct packet *first, *last;
    int64_t bottleneck_free_at;
    long offered, overflowed;
};

static int64_t one_way, queue_max;
static double loss, nanoseconds_per_byte;

static int64_t nanoseconds(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (int64_t)time.tv_sec * SECOND + time.tv_nsec;
}

static int create_device(const char *name) {
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI};
    snprintf(request.ifr_name, IFNAMSIZ, "%s", name);
    int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (fd < 0 || ioctl(fd, TUNSETIFF, &request) < 0)
        err(1, "cannot create the device %s", name);
    return fd;
}

// Returns when a packet arrives at the other end, or 0 if it is dropped.
static int64_t arrival(struct direction *direction, ssize_t length, int64_t now) {
    direction->offered++;
    if (drand48() < loss)
        return 0;
    int64_t start = direction->bottleneck_free_at > now ? direction->bottleneck_free_at : now;
    if (start - now > queue_max) {
        direction->overflowed++;
        return 0;
    }
    direction->bottleneck_free_at = start + (int64_t)(length * nanoseconds_per_byte);
    return direction->bottleneck_free_at + one_way;
}

static void receive(struct direction *direction) {
    for (int count = 0; count < BATCH; count++) {
        struct packet *packet = malloc(sizeof *packet);
        if (!packet)
            err(1, "cannot hold a packet");
        packet->next = NULL;
        packet->length = read(direction->from, packet->bytes, MTU);
        if (packet->length <= 0) {
            free(packet);
            return;
        }
        packet->due = arrival(direction, packet->length, nanoseconds());
        if (!packet->due)
            free(packet);
        else if (direction->first)
            direction->last = direction->last->next = packet;
        else
            direction->last = direction->first = packet;
    }
}

// Delivers the packets that are due; returns the time until the next one is.
static int64_t deliver(struct direction *direction) {
    int64_t now = nanoseconds();
    for (struct packet *packet; (packet = direction->first); free(packet)) {
        if (packet->due > now)
            return packet->due - now;
        // EIO means that the device is not up yet.
        if (write(direction->to, packet->bytes, packet->length) < 0 && errno != EIO)
            warn("cannot deliver a packet");
        direction->first = packet->next;
    }
    return SECOND;
}

int main(int count, char **arguments) {
    if (count != 5)
        errx(2, "usage: relay ROUND_TRIP_MS LOSS_PERCENT MBIT QUEUE_MS");
    one_way = atof(arguments[1]) * MILLISECOND / 2;
    loss = atof(arguments[2]) / 100;
    nanoseconds_per_byte = atof(arguments[3]) > 0 ? 8000 / atof(arguments[3]) : 0;
    queue_max = atof(arguments[4]) * MILLISECOND;
    srand48(nanoseconds());

    int near = create_device("near"), far = create_device("far");
    struct direction out = {.from = near, .to = far}, back = {.from = far, .to = near};
    struct pollfd inputs[] = {{near, POLLIN, 0}, {far, POLLIN, 0}, {STDIN_FILENO, POLLIN, 0}};
    puts("ready");
    fflush(stdout);
    while (!inputs[2].revents) {
        receive(&out);
        receive(&back);
        int64_t sleep = deliver(&out), other = deliver(&back);
        if (other < sleep)
            sleep = other;
        if (sleep < SHORTEST_SLEEP)
            sleep = SHORTEST_SLEEP;
        ppoll(inputs, 3, &(struct timespec){sleep / SECOND, sleep % SECOND}, NULL);
    }
    printf("%ld %ld\n", out.offered, out.overflowed);
    return 0;
}
