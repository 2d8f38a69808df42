/* The scene of benches/million: backends, a crowd of clients, one weir, and a probe.
 *
 * usage: scene guest|direct WEIR CONFIG http|tcp CONNECTIONS ASKING DESCRIPTORS
 *              upgrade|carry|stop|leave
 *
 * This is the first process of a guest, or of namespaces for processes and network, so everything
 * ends with it. It prints a line of JSON for each phase. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <net/if.h>
#include <sched.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/reboot.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { CROWD_PORT = 8000, PROBE_PORT = 8001, BACKEND_PORT = 9000, ECHO_PORT = 9001 };
enum { BATCH = 250, PER_ADDRESS = 2000, SECOND = 1000000, PACE = 10000 };
/* weir holds no more descriptors than this when the crowd has gone. */
enum { FEW = 100 };

static const char REQUEST[] = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
static const char RESPONSE[] = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

static bool is_guest;
static pid_t weir, crowd;
static clockid_t weir_clock;
static int probe = -1;
static long connections;
/* Shared with the process of the crowd. */
static volatile long *connected;

static _Noreturn void finish(int status) {
    if (is_guest && getpid() == 1) {
        sleep(1); /* lets the console print */
        reboot(RB_POWER_OFF);
    }
    exit(status);
}

static void require(bool holds, const char *what) {
    if (!holds) {
        printf("{\"error\": \"%s (last error: %s)\"}\n", what, strerror(errno));
        finish(1);
    }
}

static long micros(clockid_t clock) {
    struct timespec time;
    return clock_gettime(clock, &time) ? -1 : time.tv_sec * SECOND + time.tv_nsec / 1000;
}

static void write_file(const char *path, const char *text) {
    FILE *file = fopen(path, "w");
    require(file && fputs(text, file) >= 0 && fclose(file) == 0, path);
}

/* A guest has one CPU. What takes part in a probe must not wait there for the crowd. */
static void set_priority(int priority) {
    struct sched_param parameters = {priority};
    if (is_guest) sched_setscheduler(0, priority ? SCHED_FIFO : SCHED_OTHER, &parameters);
}

static struct sockaddr_in address(unsigned host, int port) {
    return (struct sockaddr_in){AF_INET, htons(port), {htonl(host)}, {0}};
}

static bool connect_to(int socket, unsigned host, int port) {
    struct sockaddr_in to = address(host, port);
    return connect(socket, (void *)&to, sizeof to) == 0;
}

static bool send_request(int socket) {
    return send(socket, REQUEST, sizeof REQUEST - 1, MSG_NOSIGNAL) > 0;
}

static bool receive_response(int socket) {
    char bytes[1024];
    return read(socket, bytes, sizeof bytes) >= 12 && !memcmp(bytes, RESPONSE, 12);
}

/* Starts a backend that responds to whatever it reads. */
static void start_backend(int port, int priority) {
    int listener = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
    struct sockaddr_in at = address(INADDR_ANY, port);
    require(!bind(listener, (void *)&at, sizeof at) && !listen(listener, 65535), "listen");
    if (fork()) {
        close(listener);
        return;
    }
    set_priority(priority);
    int poll = epoll_create1(0);
    struct epoll_event events[256], wanted = {EPOLLIN, {.fd = listener}};
    epoll_ctl(poll, EPOLL_CTL_ADD, listener, &wanted);
    for (char bytes[1024];;) {
        int count = epoll_wait(poll, events, 256, -1);
        for (int i = 0; i < count; i++) {
            int socket = events[i].data.fd;
            if (socket == listener) {
                while ((wanted.data.fd = accept(listener, NULL, NULL)) >= 0)
                    epoll_ctl(poll, EPOLL_CTL_ADD, wanted.data.fd, &wanted);
            } else if (read(socket, bytes, sizeof bytes) > 0) {
                send(socket, RESPONSE, sizeof RESPONSE - 1, MSG_NOSIGNAL);
            } else {
                close(socket);
            }
        }
    }
}

/* Starts the clients. One in `asking` makes a request, and so does the last of each batch, which
 * shows that weir has accepted the others. The same calls in a row suit an emulator. */
static void start_crowd(int asking) {
    if ((crowd = fork())) return;
    close(probe);
    set_priority(10);
    while (*connected < connections) {
        int sockets[BATCH];
        int count = connections - *connected < BATCH ? connections - *connected : BATCH;
        unsigned host = (127u << 24 | 3 << 16) + 1 + *connected / PER_ADDRESS;
        for (int i = 0; i < count; i++) sockets[i] = socket(AF_INET, SOCK_STREAM, 0);
        for (int i = 0; i < count; i++)
            require(connect_to(sockets[i], host, CROWD_PORT), "a client cannot connect");
        for (int i = count - 1; i >= 0; i -= asking)
            require(send_request(sockets[i]), "a client cannot send");
        for (int i = count - 1; i >= 0; i -= asking)
            require(receive_response(sockets[i]), "a client got no response");
        *connected += count;
    }
    set_priority(0);
    for (;;) pause();
}

static void start_weir(const char *program, const char *config) {
    if (!(weir = fork())) {
        set_priority(0);
        execl(program, program, "run", "-c", config, NULL);
        require(false, program);
    }
    require(!clock_getcpuclockid(weir, &weir_clock), "the CPU clock of weir");
}

/* Replaces the probe. weir does not end a relay early while it is young. */
static void open_probe(void) {
    for (int tries = 0; tries < 600; tries++, usleep(SECOND / 10)) {
        close(probe);
        probe = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
        if (connect_to(probe, INADDR_LOOPBACK, PROBE_PORT) && send_request(probe) &&
            receive_response(probe))
            return;
    }
    require(false, "weir does not serve");
}

static long descriptors(void) {
    char path[64];
    struct stat status;
    snprintf(path, sizeof path, "/proc/%d/fd", weir);
    return stat(path, &status) ? 0 : status.st_size;
}

/* Returns a figure in kB from a file in /proc, in bytes. */
static long bytes_in(const char *path, const char *name) {
    char line[256];
    long kib = 0;
    FILE *file = fopen(path, "r");
    while (file && fgets(line, sizeof line, file))
        if (!strncmp(line, name, strlen(name))) kib = atol(line + strlen(name));
    if (file) fclose(file);
    return kib * 1024;
}

static bool has_crowd(void) {
    require(waitpid(crowd, NULL, WNOHANG) == 0, "the clients have failed");
    return *connected == connections;
}

static bool has_few_descriptors(void) { return descriptors() <= FEW; }

static bool is_carrying(void) { return descriptors() < 2 * connections; }

/* Watches the process that has taken over from now on. */
static void follow_upgrade(void) {
    char path[64];
    for (weir = crowd + 1;; weir++) {
        require(weir < crowd + 10000, "no new process");
        snprintf(path, sizeof path, "/proc/%d/status", weir);
        if (bytes_in(path, "Tgid:") / 1024 == weir && descriptors() > 0) break;
    }
    require(!clock_getcpuclockid(weir, &weir_clock), "the clock of the new process");
}

static bool never(void) { return false; }

/* Sends probes until `is_over` or for `seconds`, and prints what they saw. */
static void watch(const char *phase, bool (*is_over)(void), long seconds) {
    long began = micros(CLOCK_MONOTONIC), cpu_before = micros(weir_clock), cpu_last = cpu_before;
    long probes = 0, wait_max = 0, cpu_max = 0, closed_max = 0;
    long tenth_began = began, open = descriptors();
    bool is_lost = false;
    for (long now = began; !is_over() && now - began < seconds * SECOND;) {
        long cpu = micros(weir_clock), sent = micros(CLOCK_MONOTONIC);
        bool is_sent = !is_lost;
        is_lost = is_lost || !send_request(probe) || !receive_response(probe);
        now = micros(CLOCK_MONOTONIC);
        if (is_sent) {
            cpu_last = micros(weir_clock);
            probes++;
            if (now - sent > wait_max) wait_max = now - sent;
            if (cpu_last - cpu > cpu_max) cpu_max = cpu_last - cpu;
        }
        if (now - tenth_began >= SECOND / 10) {
            long before = open;
            open = descriptors();
            if (before - open > closed_max) closed_max = before - open;
            tenth_began = now;
        }
        usleep(PACE);
    }
    if (open - descriptors() > closed_max) closed_max = open - descriptors();
    char status[64];
    snprintf(status, sizeof status, "/proc/%d/status", weir);
    printf("{\"phase\": \"%s\", \"micros\": %ld, \"cpu\": %ld, \"probes\": %ld, \"lost\": %d, "
           "\"wait_max\": %ld, \"cpu_max\": %ld, \"closed_max\": %ld, \"descriptors\": %ld, "
           "\"resident\": %ld, \"slab\": %ld}\n",
           phase, micros(CLOCK_MONOTONIC) - began, cpu_last - cpu_before, probes, is_lost, wait_max,
           cpu_max, closed_max, descriptors(), bytes_in(status, "RssAnon:"),
           bytes_in("/proc/meminfo", "Slab:"));
}

static void prepare_machine(long descriptors_max) {
    if (is_guest) {
        require(!mount("proc", "/proc", "proc", 0, NULL), "mount /proc");
        require(!mount("sysfs", "/sys", "sysfs", 0, NULL), "mount /sys");
        require(!mount("devtmpfs", "/dev", "devtmpfs", 0, NULL), "mount /dev");
        write_file("/proc/sys/fs/nr_open", "67108864");
        write_file("/proc/sys/fs/file-max", "268435456");
        write_file("/proc/sys/kernel/sched_rt_runtime_us", "-1");
        write_file("/proc/sys/net/ipv4/tcp_max_orphans", "67108864");
    }
    write_file("/proc/sys/net/core/somaxconn", "65535");
    write_file("/proc/sys/net/ipv4/ip_local_port_range", "10000 65535");
    struct ifreq loopback = {.ifr_name = "lo", .ifr_flags = IFF_UP};
    int control = socket(AF_INET, SOCK_DGRAM, 0);
    require(!ioctl(control, SIOCSIFFLAGS, &loopback), "the loopback device");
    close(control);
    struct rlimit limit = {descriptors_max, descriptors_max};
    require(!setrlimit(RLIMIT_NOFILE, &limit), "the limit on descriptors");
}

int main(int count, char **arguments) {
    setvbuf(stdout, NULL, _IOLBF, 0);
    require(count == 9 && getpid() == 1, "run benches/million");
    is_guest = !strcmp(arguments[1], "guest");
    bool is_tcp = !strcmp(arguments[4], "tcp");
    const char *last = arguments[8];
    connections = atol(arguments[5]);
    connected = mmap(NULL, sizeof *connected, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS,
                     -1, 0);
    prepare_machine(atol(arguments[7]));
    set_priority(50);
    start_backend(BACKEND_PORT, 0);
    start_backend(ECHO_PORT, 40);
    start_weir(arguments[2], arguments[3]);
    open_probe();
    /* weir returns the memory of its start after five seconds. */
    watch("empty", never, 7);

    start_crowd(atoi(arguments[6]));
    watch("connecting", has_crowd, 3600);
    watch("idle", never, 3);
    kill(weir, SIGHUP);
    watch("reload", never, 2);

    if (!strcmp(last, "leave")) {
        kill(crowd, SIGKILL);
        watch(last, has_few_descriptors, 3600);
        watch("afterwards", never, 15 + connections / 50000);
        finish(0);
    }
    if (!strcmp(last, "carry")) {
        kill(weir, SIGUSR2);
        watch("takeover", is_carrying, 600);
        watch(last, has_few_descriptors, 3600);
        follow_upgrade();
        watch("afterwards", never, 2);
        finish(0);
    }
    if (is_tcp) sleep(60); /* relays count as long from then on */
    open_probe();
    kill(weir, strcmp(last, "upgrade") ? SIGTERM : SIGUSR2);
    watch(last, has_few_descriptors, 600);
    finish(0);
}
