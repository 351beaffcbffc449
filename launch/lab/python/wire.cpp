// wire PID...: joins the network namespaces of these processes by emulated lines. far_hosts.py builds and drives it.
//
// Host N, counted from 0, gets the tun device "line" and the packets for 198.51.100.(N+1). All other packets are dropped.
// A packet passes the sender's upward queue, the delays of both hosts, and the receiver's downward queue.
//
// The input has one line for each host: DOWN_MBIT UP_MBIT QUEUE_MS DELAY_MS LOSS_PERCENT. Delay and loss apply to each
// direction. The program prints a line when the devices exist, and then one with each host's sent bytes for each further line
// of input. It ends with its input.
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <sched.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cstdio>
#include <iostream>
#include <map>
#include <random>
#include <string>
#include <vector>

namespace {

enum Way : unsigned char { DOWN, UP };
constexpr std::array<unsigned char, 3> NETWORK = {198, 51, 100};
// The place of the destination in an IPv4 header, and the length of that header.
constexpr size_t DESTINATION = 16, HEADER = 20;

struct Host {
  std::array<double, 2> mbit{}, free_at{};
  double queue_ms = 0, delay_ms = 0, loss = 0;
  size_t sent = 0;
};

struct Packet {
  size_t to;
  // The direction of the line that the packet is on.
  Way way;
  std::vector<unsigned char> bytes;
};

// The packets on their way, by the time in ms at which they reach the end of their line.
using Flying = std::multimap<double, Packet>;

double now_ms() {
  return std::chrono::duration<double, std::milli>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

// Sends a packet over one direction of a host's line at the time `now`, or drops it.
void pass(Host& host, Packet packet, double now, Flying& flying) {
  static std::mt19937 dice{std::random_device{}()};
  double& free_at = host.free_at[packet.way];
  if (free_at - now > host.queue_ms || std::bernoulli_distribution(host.loss / 100)(dice)) return;
  free_at = std::max(free_at, now) + packet.bytes.size() * 8e-3 / host.mbit[packet.way];
  host.sent += packet.way == UP ? packet.bytes.size() : 0;
  flying.emplace(free_at + host.delay_ms, std::move(packet));
}

// Returns the tun device in the namespace of a process, or -1.
int open_device(const std::string& pid) {
  ifreq request{};
  std::string("line").copy(request.ifr_name, IFNAMSIZ - 1);
  request.ifr_flags = IFF_TUN | IFF_NO_PI;
  if (setns(open(("/proc/" + pid + "/ns/net").c_str(), O_RDONLY), CLONE_NEWNET) != 0) return -1;
  const int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
  return device >= 0 && ioctl(device, TUNSETIFF, &request) == 0 ? device : -1;
}

void read_packets(int device, size_t from, std::vector<Host>& hosts, double now, Flying& flying) {
  std::array<unsigned char, 1500> buffer{};
  // The limit gives the other hosts their turn.
  for (int left = 512; left > 0; left--) {
    const ssize_t length = read(device, buffer.data(), buffer.size());
    if (length < static_cast<ssize_t>(HEADER)) return;
    const size_t number = buffer[DESTINATION + NETWORK.size()];
    const bool is_ours = buffer[0] >> 4 == 4 && std::equal(NETWORK.begin(), NETWORK.end(), &buffer[DESTINATION]);
    if (!is_ours || number < 1 || number > hosts.size()) continue;
    pass(hosts[from], {number - 1, UP, {buffer.begin(), buffer.begin() + length}}, now, flying);
  }
}

}  // namespace

int main(int count, char** words) try {
  std::vector<Host> hosts(count - 1);
  std::vector<pollfd> files;
  for (Host& host : hosts) {
    std::cin >> host.mbit[DOWN] >> host.mbit[UP] >> host.queue_ms >> host.delay_ms >> host.loss;
    files.push_back({open_device(words[files.size() + 1]), POLLIN, 0});
    if (files.back().fd < 0 || !std::cin) return std::perror("wire"), 2;
  }
  std::cin.ignore();
  std::cout << "ready" << std::endl;
  files.push_back({STDIN_FILENO, POLLIN, 0});
  // On a busy machine, the delays are true only if this program goes first. It sleeps in every pass of its loop.
  const sched_param first{.sched_priority = 1};
  sched_setscheduler(0, SCHED_FIFO, &first);
  for (Flying flying;; usleep(700)) {
    poll(files.data(), files.size(), flying.empty() ? -1 : std::max(0.0, flying.begin()->first - now_ms()));
    const double now = now_ms();
    if (std::string line; files.back().revents != 0) {
      if (!std::getline(std::cin, line)) return 0;
      for (const Host& host : hosts) std::cout << host.sent << ' ';
      std::cout << std::endl;
    }
    for (size_t from = 0; from < hosts.size(); from++) {
      if (files[from].revents != 0) read_packets(files[from].fd, from, hosts, now, flying);
    }
    while (!flying.empty() && flying.begin()->first <= now) {
      auto due = flying.extract(flying.begin());
      Packet& packet = due.mapped();
      if (packet.way == UP) {
        Host& receiver = hosts[packet.to];
        packet.way = DOWN;
        pass(receiver, std::move(packet), due.key(), flying);
      } else if (write(files[packet.to].fd, packet.bytes.data(), packet.bytes.size()) < 0) {
        // A host whose device is down loses the packet.
        continue;
      }
    }
  }
} catch (...) {
  return 2;
}
