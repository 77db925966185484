// Closed-loop load generator for HTTP/1.1, RESP and unary gRPC, so that every system is measured
// over its native protocol by the same client. Each connection has one request in flight.
//
// Reads a job from stdin (see `generate` in load.py), repeats its request template with a new key
// and payload, and prints the result as JSON. A lost connection or a timeout fails the run.
// Keys and payloads are functions of the key number, which load.py repeats to verify stored data.

#define _GNU_SOURCE
#define OPENSSL_SUPPRESS_DEPRECATED // The one-shot functions cost more than the hashing itself.
#include <arpa/inet.h>
#include <err.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <openssl/sha.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

enum { CONNECTIONS_MAX = 256, FIELDS_MAX = 512, RESPONSE_BYTES_MAX = 4 << 20, TIMEOUT_MS = 60000 };
enum { BATCH_RECORDS = 100, RETRY_PAUSE_US = 1000 };
enum outcome { INCOMPLETE, SUCCEEDED, FAILED };

struct blob { char *bytes; long length; };
struct field { long kind, offset, length; };
struct connection {
    int socket;
    char *request, *response;
    long key, sent, received, expected;
    uint32_t stream;
    double started;
};

static struct blob template, canonical_request, string_to_sign, signing_key;
static struct field fields[FIELDS_MAX];
static long field_count, canonical_key_offset, body_bytes_min;
static long first_key, keys, keys_per_request, issued;

static double seconds(clockid_t clock) {
    struct timespec time;
    clock_gettime(clock, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static long read_number(void) {
    long number;
    if (scanf("%ld", &number) != 1 || getchar() != '\n') errx(1, "invalid job");
    return number;
}

static struct blob read_blob(void) {
    long length = read_number();
    char *bytes = calloc(length + 1, 1);
    if ((long)fread(bytes, 1, length, stdin) != length) errx(1, "truncated job");
    return (struct blob){bytes, length};
}

// Maps key numbers to distinct pseudorandom numbers of 40 bits.
static uint64_t scramble(uint64_t key) {
    for (int round = 0; round < 3; round++) {
        key = (key + 1) * 0x9e3779b97f & 0xffffffffff;
        key ^= key >> 20;
    }
    return key;
}

// Generates `length` bytes, a multiple of eight, with the wyrand algorithm.
static void write_random(char *to, long length, long key) {
    uint64_t state = scramble(key);
    for (long at = 0; at < length; at += 8) {
        state += 0xa0761d6478bd642f;
        __uint128_t product = (__uint128_t)state * (state ^ 0xe7037ed1a0b428db);
        uint64_t word = product >> 64 ^ product;
        memcpy(to + at, &word, 8);
    }
}

static void write_key(char *to, long key) {
    uint64_t bits = scramble(key);
    for (int digit = 9; digit >= 0; digit--, bits >>= 4) to[digit] = "0123456789abcdef"[bits & 15];
}

static void write_hex(char *to, const uint8_t digest[32]) {
    for (int at = 0; at < 64; at++) to[at] = "0123456789abcdef"[digest[at / 2] >> (at % 2 ? 0 : 4) & 15];
}

// Computes SHA-256. A nonzero `pad` prepends the padded signing key, as in one pass of HMAC.
static void hash(uint8_t digest[32], int pad, const void *bytes, long length) {
    SHA256_CTX context;
    char block[64];
    for (int at = 0; at < 64; at++) block[at] = pad ^ (at < 32 ? signing_key.bytes[at] : 0);
    SHA256_Init(&context);
    if (pad) SHA256_Update(&context, block, 64);
    SHA256_Update(&context, bytes, length);
    SHA256_Final(digest, &context);
}

static void write_signature(char *to, long key) {
    uint8_t digest[32];
    if (canonical_key_offset >= 0) write_key(canonical_request.bytes + canonical_key_offset, key);
    hash(digest, 0, canonical_request.bytes, canonical_request.length);
    write_hex(string_to_sign.bytes + string_to_sign.length - 64, digest);
    hash(digest, 0x36, string_to_sign.bytes, string_to_sign.length);
    hash(digest, 0x5c, digest, 32);
    write_hex(to, digest);
}

// A job with a number of `keys` visits each key once per cycle, in an order that is unrelated to the
// order of the writes. The stride is a prime that exceeds any number of keys.
static void assign_key(struct connection *c) {
    c->key = first_key + (keys ? issued * 2654435761 % keys : issued * keys_per_request);
    c->started = 0;
    issued++;
}

// Each value in a request advances the key number.
static void prepare_request(struct connection *c) {
    long key = c->key;
    static const char base64[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    for (struct field *field = fields; field < fields + field_count; field++) {
        char *to = c->request + field->offset;
        long length = field->length;
        switch (field->kind) {
        case 'k': write_key(to, key); break;
        case 't': write_key(to, key / BATCH_RECORDS); break;
        case 'r': write_random(to, length, key++); break;
        case 's': write_signature(to, key); break;
        case 'i': memcpy(to, &(uint32_t){htonl(c->stream)}, 4); break;
        case 'b': // Base64 with one byte in the last group.
            write_random(to, length, key++);
            for (long at = 0; at < length; at++) to[at] = base64[to[at] & 63];
            memcpy(to + length - 3, "A==", 3);
        }
    }
    c->stream += 2;
    c->sent = c->received = c->expected = 0;
    if (!c->started) c->started = seconds(CLOCK_MONOTONIC);
}

static void send_request(struct connection *c, int epoll) {
    long count = send(c->socket, c->request + c->sent, template.length - c->sent, MSG_DONTWAIT | MSG_NOSIGNAL);
    if (count < 0) err(1, "cannot send a request");
    bool was_partial = c->sent > 0, is_partial = (c->sent += count) < template.length;
    if (was_partial != is_partial)
        epoll_ctl(epoll, EPOLL_CTL_MOD, c->socket, &(struct epoll_event){is_partial ? EPOLLOUT : EPOLLIN, {c}});
}

static enum outcome parse_http(struct connection *c) {
    char *body = strstr(c->response, "\r\n\r\n"), *end = c->response + c->received;
    if (!body) return INCOMPLETE;
    *body = 0;
    char *length = strcasestr(c->response, "\ncontent-length:");
    bool is_chunked = !length && strcasestr(c->response, "\ntransfer-encoding: chunked");
    *body = '\r';
    body += 4;
    if (length) c->expected = body - c->response + atol(strchr(length, ':') + 1);
    if (is_chunked ? memcmp(end - 7, "\r\n0\r\n\r\n", 7) != 0 : c->received < c->expected) return INCOMPLETE;
    return c->response[9] == '2' && end - body >= body_bytes_min ? SUCCEEDED : FAILED;
}

static enum outcome parse_resp(struct connection *c) {
    char *line_end = strstr(c->response, "\r\n");
    long length = c->response[0] == '$' ? atol(c->response + 1) : 0;
    if (!line_end || (length > 0 && c->received < line_end - c->response + length + 4)) return INCOMPLETE;
    return c->response[0] != '-' && length >= body_bytes_min ? SUCCEEDED : FAILED;
}

// A failed unary call has no DATA frame, so the compressed trailers need not be decoded.
static enum outcome parse_grpc(struct connection *c) {
    enum { DATA = 0, HEADERS = 1, RST_STREAM = 3, END_STREAM = 1 };
    enum outcome outcome = INCOMPLETE;
    long at = 0, data = 0;
    while (at + 9 <= c->received) {
        uint8_t *frame = (uint8_t *)c->response + at;
        long length = frame[0] << 16 | frame[1] << 8 | frame[2];
        if (frame[3] == DATA) data += length;
        if (frame[3] == HEADERS && frame[4] & END_STREAM) outcome = data > body_bytes_min ? SUCCEEDED : FAILED;
        if (frame[3] == RST_STREAM && memcmp(frame + 9, "\0\0\0\0", 4)) outcome = FAILED;
        at += 9 + length;
    }
    return at == c->received ? outcome : INCOMPLETE;
}

// Once the length of an HTTP response is known, the kernel discards the rest without copying it.
static void receive(struct connection *c) {
    long room = c->received ? RESPONSE_BYTES_MAX - c->received : 16384;
    long count = recv(c->socket, c->response + c->received, room, c->expected ? MSG_TRUNC : 0);
    if (count <= 0) errx(1, "connection lost: %s", count ? strerror(errno) : "closed by the server");
    c->response[c->received += count] = 0;
}

static void open_connection(struct connection *c, int port, struct blob preface, int epoll) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    c->socket = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(c->socket, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    if (connect(c->socket, &address, sizeof address) || send(c->socket, preface.bytes, preface.length, 0) < 0)
        err(1, "cannot connect to port %d", port);
    c->request = memcpy(malloc(template.length), template.bytes, template.length);
    c->response = malloc(RESPONSE_BYTES_MAX + 1);
    c->stream = 1;
    epoll_ctl(epoll, EPOLL_CTL_ADD, c->socket, &(struct epoll_event){EPOLLIN, {c}});
}

// Latency histogram with buckets of 10 microseconds.
static int latencies[TIMEOUT_MS * 100 + 1];

static void print_latencies(void) {
    const char *separator = "";
    for (int bucket = 0; bucket <= TIMEOUT_MS * 100; bucket++) {
        if (!latencies[bucket]) continue;
        printf("%s[%.2f, %d]", separator, bucket / 100.0, latencies[bucket]);
        separator = ", ";
    }
}

int main(void) {
    static struct connection connections[CONNECTIONS_MAX];
    char *protocol = read_blob().bytes;
    enum outcome (*parse)(struct connection *) =
        !strcmp(protocol, "http") ? parse_http : !strcmp(protocol, "resp") ? parse_resp : parse_grpc;
    struct blob preface = read_blob();
    template = read_blob(), canonical_request = read_blob(), string_to_sign = read_blob(), signing_key = read_blob();
    canonical_key_offset = read_number(), body_bytes_min = read_number(), field_count = read_number();
    long in_flight = read_number(), duration_ms = read_number(), requests_max = read_number();
    first_key = read_number(), keys = read_number(), keys_per_request = read_number();
    long should_retry = read_number(), succeeded = 0, errors = 0;
    if (field_count > FIELDS_MAX || in_flight > CONNECTIONS_MAX) errx(1, "too many fields or connections");
    for (struct field *field = fields; field < fields + field_count; field++)
        field->kind = read_number(), field->offset = read_number(), field->length = read_number();
    int epoll = epoll_create1(0);
    for (int at = 0; at < in_flight; at++) open_connection(&connections[at], read_number(), preface, epoll);

    double started = seconds(CLOCK_MONOTONIC), now = started, cpu = seconds(CLOCK_PROCESS_CPUTIME_ID);
    for (int at = 0; at < in_flight; at++) {
        assign_key(&connections[at]);
        prepare_request(&connections[at]);
        send_request(&connections[at], epoll);
    }
    // Requests in flight at the deadline are awaited, so that slow responses are counted too.
    while (in_flight) {
        struct epoll_event events[CONNECTIONS_MAX];
        int ready = epoll_wait(epoll, events, CONNECTIONS_MAX, TIMEOUT_MS);
        if (!ready) errx(1, "request timed out");
        for (int at = 0; at < ready; at++) {
            struct connection *c = events[at].data.ptr;
            if (c->sent < template.length) {
                send_request(c, epoll);
                continue;
            }
            bool is_first_part = !c->received;
            receive(c);
            enum outcome outcome = parse(c);
            // A delayed ACK would stall a server that uses Nagle's algorithm, such as Garage, for 40 ms.
            if (outcome == INCOMPLETE && is_first_part) setsockopt(c->socket, IPPROTO_TCP, TCP_QUICKACK, &(int){1}, sizeof(int));
            if (outcome == INCOMPLETE) continue;
            now = seconds(CLOCK_MONOTONIC);
            if ((now - c->started) * 1000 > TIMEOUT_MS) errx(1, "request timed out");
            if (outcome == SUCCEEDED) succeeded++, latencies[(long)((now - c->started) * 1e5)]++;
            else if (!errors++) fwrite(c->response, 1, c->received < 800 ? c->received : 800, stderr);
            if (outcome == FAILED && should_retry) {
                usleep(RETRY_PAUSE_US);
                prepare_request(c);
                send_request(c, epoll);
            } else if (issued < requests_max && (now - started) * 1000 < duration_ms) {
                assign_key(c);
                prepare_request(c);
                send_request(c, epoll);
            } else {
                epoll_ctl(epoll, EPOLL_CTL_DEL, c->socket, NULL);
                in_flight--;
            }
        }
    }
    cpu = seconds(CLOCK_PROCESS_CPUTIME_ID) - cpu;
    printf("{\"succeeded\": %ld, \"errors\": %ld, \"seconds\": %.4f, \"client_cpu_seconds\": %.4f, "
           "\"latencies\": [",
           succeeded, errors, now - started, cpu);
    print_latencies();
    puts("]}");
}
