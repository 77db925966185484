// A packet-level WAN link between two network namespaces. It carries TCP and UDP alike and does not
// need netem. Each direction has a fixed delay, random loss and a drop-tail queue of one round trip.
//
// Creates the TUN device DEVICE in both namespaces, then prints a line. wan.py adds the routes.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

// The ring holds 1.5 round trips of 1 Gbit/s at 500 ms.
enum { MTU = 1500, SLOTS = 1 << 16, TICK_MICROSECONDS = 500 };

struct packet {
  double due;
  int length;
  char bytes[MTU];
};

struct direction {
  int from, to;
  unsigned head, tail;
  double busy_until;
  struct packet ring[SLOTS];
};

static struct direction forward, backward;
static double round_trip, bytes_per_second, loss;

static void fail(const char *what) {
  perror(what);
  exit(1);
}

static double now(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec + time.tv_nsec / 1e9;
}

static int open_tun(const char *namespace, const char *device) {
  if (setns(open(namespace, O_RDONLY), CLONE_NEWNET)) fail(namespace);
  struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI};
  snprintf(request.ifr_name, sizeof request.ifr_name, "%s", device);
  int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
  if (fd < 0 || ioctl(fd, TUNSETIFF, &request)) fail("/dev/net/tun");
  return fd;
}

// Queues new packets and delivers the packets that are due. Returns the number still in flight.
static unsigned pump(struct direction *link) {
  while (link->tail - link->head < SLOTS) {
    struct packet *packet = &link->ring[link->tail % SLOTS];
    packet->length = read(link->from, packet->bytes, MTU);
    if (packet->length <= 0) break;
    double time = now();
    if (link->busy_until < time) link->busy_until = time;
    if (drand48() < loss || link->busy_until - time > round_trip) continue;
    link->busy_until += packet->length / bytes_per_second;
    packet->due = link->busy_until + round_trip / 2;
    link->tail++;
  }
  for (double time = now(); link->head != link->tail; link->head++) {
    struct packet *packet = &link->ring[link->head % SLOTS];
    if (packet->due > time) break;
    // EIO means that the device is not up yet.
    if (write(link->to, packet->bytes, packet->length) < 0 && errno != EIO) perror("write");
  }
  return link->tail - link->head;
}

int main(int argc, char **argv) {
  if (argc != 7) {
    fputs("usage: wanlink NAMESPACE_PATH NAMESPACE_PATH DEVICE RTT_MS MBIT LOSS_PERCENT\n", stderr);
    return 2;
  }
  round_trip = atof(argv[4]) / 1e3;
  bytes_per_second = atof(argv[5]) * 125e3;
  loss = atof(argv[6]) / 100;
  forward.from = backward.to = open_tun(argv[1], argv[3]);
  forward.to = backward.from = open_tun(argv[2], argv[3]);
  puts("ready");
  fflush(stdout);
  struct pollfd devices[] = {{forward.from, POLLIN, 0}, {backward.from, POLLIN, 0}};
  for (;;) {
    if (pump(&forward) + pump(&backward)) usleep(TICK_MICROSECONDS);
    else poll(devices, 2, -1);
  }
}
