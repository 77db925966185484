// A library that is preloaded into a node to inject faults without privileges. faults.rs controls
// it through the file that FAULTS_CONTROL names. Each completed sync appends "LENGTH PATH" to the
// file that FAULTS_JOURNAL names.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <netinet/in.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define NANOS_PER_MS 1000000LL
#define NANOS_PER_SECOND 1000000000LL

// The layout must match the offsets in faults.rs.
static struct control {
    _Atomic int64_t clock_offset_seconds;
    _Atomic int64_t sync_delay_ms;
    _Atomic int64_t shifted_clock_reads;
    _Atomic int64_t delayed_syncs;
    _Atomic int64_t dropped_packets;
    char slow_path_prefix[4096];
    struct link {
        _Atomic int64_t loss_percent;
        _Atomic int64_t delay_ms;
    } links[65536]; // indexed by destination port
} *control;

static int journal;
static int (*libc_clock_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void initialize(void) {
    libc_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    journal = open(getenv("FAULTS_JOURNAL"), O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
    int file = open(getenv("FAULTS_CONTROL"), O_RDWR);
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (journal < 0 || control == MAP_FAILED) {
        perror("cannot open FAULTS_JOURNAL or FAULTS_CONTROL");
        abort();
    }
    close(file);
    srandom(getpid());
}

// --- Clocks

int clock_gettime(clockid_t clock, struct timespec *time) {
    // The allocator reads the clock before constructors run.
    if (!control) return syscall(SYS_clock_gettime, clock, time);
    int result = libc_clock_gettime(clock, time);
    int64_t offset = control->clock_offset_seconds;
    if (result == 0 && clock == CLOCK_REALTIME && offset != 0) {
        time->tv_sec += offset;
        control->shifted_clock_reads++;
    }
    return result;
}

static int64_t monotonic_nanos(void) {
    struct timespec time;
    libc_clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * NANOS_PER_SECOND + time.tv_nsec;
}

// --- Disks

static void delay_sync(const char *path) {
    const char *prefix = control->slow_path_prefix;
    if (control->sync_delay_ms == 0 || strncmp(path, prefix, strlen(prefix)) != 0) return;
    control->delayed_syncs++;
    // Polling lets a test release a blocked sync by lowering the delay.
    int64_t started = monotonic_nanos();
    while (monotonic_nanos() - started < control->sync_delay_ms * NANOS_PER_MS) usleep(5000);
}

static int sync_file(long system_call, int file) {
    char link[32];
    char path[PATH_MAX] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    // A sync covers only the bytes that were written before the call.
    struct stat before;
    if (readlink(link, path, sizeof path - 1) < 0 || fstat(file, &before) != 0) {
        return syscall(system_call, file);
    }
    delay_sync(path);
    if (syscall(system_call, file) != 0) return -1;
    // The leading newline ends any line that a killed process left incomplete.
    char line[PATH_MAX + 32];
    int length = snprintf(line, sizeof line, "\n%lld %s", (long long)before.st_size, path);
    if (write(journal, line, length) != length) abort();
    return 0;
}

int fsync(int file) { return sync_file(SYS_fsync, file); }

int fdatasync(int file) { return sync_file(SYS_fdatasync, file); }

// --- Network

// Delayed packets, in the order of their due times.
static struct packet {
    struct packet *next;
    int64_t due_nanos;
    int socket;
    struct msghdr message;
    struct iovec payload;
    struct sockaddr_storage destination;
    char bytes[]; // ancillary data, followed by the payload
} *queue;

static pthread_mutex_t queue_lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t queue_changed = PTHREAD_COND_INITIALIZER;

static struct packet *wait_for_due_packet(void) {
    pthread_mutex_lock(&queue_lock);
    while (!queue || queue->due_nanos > monotonic_nanos()) {
        int64_t until = queue ? queue->due_nanos : monotonic_nanos() + NANOS_PER_SECOND;
        struct timespec deadline = {until / NANOS_PER_SECOND, until % NANOS_PER_SECOND};
        pthread_cond_clockwait(&queue_changed, &queue_lock, CLOCK_MONOTONIC, &deadline);
    }
    struct packet *packet = queue;
    queue = packet->next;
    pthread_mutex_unlock(&queue_lock);
    return packet;
}

static void *send_delayed_packets(void *unused) {
    for (;;) {
        struct packet *packet = wait_for_due_packet();
        // The descriptor may have been closed and reused for a TCP connection.
        int type = 0;
        getsockopt(packet->socket, SOL_SOCKET, SO_TYPE, &type, &(socklen_t){sizeof type});
        if (type == SOCK_DGRAM) syscall(SYS_sendmsg, packet->socket, &packet->message, 0);
        free(packet);
    }
    return unused;
}

static void start_sender(void) {
    pthread_t thread;
    if (pthread_create(&thread, NULL, send_delayed_packets, NULL) != 0) abort();
}

static void delay_packet(int socket, const struct msghdr *message, int64_t delay_ms) {
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, start_sender);

    size_t ancillary = message->msg_controllen;
    size_t length = message->msg_iov->iov_len;
    struct packet *packet = malloc(sizeof *packet + ancillary + length);
    if (!packet) abort();
    if (ancillary > 0) memcpy(packet->bytes, message->msg_control, ancillary);
    memcpy(packet->bytes + ancillary, message->msg_iov->iov_base, length);
    memcpy(&packet->destination, message->msg_name, message->msg_namelen);
    packet->due_nanos = monotonic_nanos() + delay_ms * NANOS_PER_MS;
    packet->socket = socket;
    packet->payload = (struct iovec){packet->bytes + ancillary, length};
    packet->message = *message;
    packet->message.msg_name = &packet->destination;
    packet->message.msg_iov = &packet->payload;
    packet->message.msg_control = packet->bytes;

    pthread_mutex_lock(&queue_lock);
    struct packet **position = &queue;
    while (*position && (*position)->due_nanos <= packet->due_nanos) position = &(*position)->next;
    packet->next = *position;
    *position = packet;
    if (queue == packet) pthread_cond_signal(&queue_changed);
    pthread_mutex_unlock(&queue_lock);
}

// QUIC sends each datagram from one buffer to an explicit address. Other messages are unaffected.
ssize_t sendmsg(int socket, const struct msghdr *message, int flags) {
    const struct sockaddr_in *destination = message->msg_name;
    if (!destination || destination->sin_family != AF_INET || message->msg_iovlen != 1) {
        return syscall(SYS_sendmsg, socket, message, flags);
    }
    struct link *link = &control->links[ntohs(destination->sin_port)];
    if (random() % 100 < link->loss_percent) {
        control->dropped_packets++;
    } else if (link->delay_ms > 0) {
        delay_packet(socket, message, link->delay_ms);
    } else {
        return syscall(SYS_sendmsg, socket, message, flags);
    }
    return message->msg_iov->iov_len;
}
