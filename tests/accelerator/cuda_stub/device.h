// The stub's devices: streams of commands that take time. Kernels compute nothing; copies move
// real bytes when their turn ends. No thread runs them: each call first runs what is due.
#pragma once
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <sched.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cmath>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <vector>

constexpr int DEVICES = 2;
constexpr size_t LAUNCH_QUEUE = 1024;

// A time in seconds, infinite until it is known.
using Moment = std::shared_ptr<double>;
inline Moment unknown() { return std::make_shared<double>(INFINITY); }
inline double now() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

struct Command {
  double seconds = 0;
  std::function<void()> effect;
  Moment after;  // it begins no earlier
  Moment ended;
  bool waits_for_event = false;
  double queued = 0;
  std::function<bool()> has_arrived;  // polled until it is true
};
using Graph = std::vector<Command>;

struct Stream {
  std::deque<Command> commands;
  double idle_since = 0;
  Graph* capture = nullptr;
};

struct Machine {
  std::mutex mutex;
  Stream defaults[DEVICES];
  bool contexts[DEVICES] = {};
  std::set<Stream*> busy;
  std::map<char*, size_t> pinned;
  std::map<std::string, long> calls_with_gil;
  std::vector<Moment> holds;
  Moment collectives_after;
  cudaError_t sticky = cudaSuccess;
  double bytes_per_second = INFINITY, waited_seconds = 0, locked_until = 0;
  int blocked_calls = 0, global_captures = 0;
  bool is_capture_spoiled = false;
};
// Never destroyed: torch calls the runtime while the process exits.
inline Machine& machine() { static auto* one = new Machine; return *one; }
inline thread_local int device = 0;
inline thread_local cudaStreamCaptureMode capture_mode = cudaStreamCaptureModeGlobal;

inline Stream* stream_of(cudaStream_t handle) {
  return (size_t)handle < 3 ? &machine().defaults[device] : (Stream*)handle;
}

// Run the commands that have ended by now, in the order of their ends.
inline void advance() {
  auto& m = machine();
  for (double limit = now();;) {
    Stream* first = nullptr;
    double end = limit, waited = 0;
    for (auto* stream : m.busy) {
      auto& head = stream->commands.front();
      if (head.has_arrived) {
        if (!head.has_arrived()) continue;
        head.has_arrived = nullptr;
        head.queued = limit;
      }
      double ready = std::max(stream->idle_since, head.queued);
      double begin = std::max(ready, head.after ? *head.after : 0);
      if (begin + head.seconds <= end) first = stream, end = begin + head.seconds, waited = begin - ready;
    }
    if (!first) return;
    auto& head = first->commands.front();
    if (head.effect && !m.sticky) head.effect();
    if (head.ended) *head.ended = end;
    if (head.waits_for_event && first >= m.defaults && first < m.defaults + DEVICES) m.waited_seconds += waited;
    first->idle_since = end;
    first->commands.pop_front();
    if (first->commands.empty()) m.busy.erase(first);
  }
}

// Exclusive access to the machine, for the controls of tests.
struct Access {
  Machine& m = machine();
  std::unique_lock<std::mutex> lock{m.mutex};
  Access() { advance(); }
  template <class Condition> void wait_until(Condition condition) {
    while (!condition()) {
      lock.unlock();
      sched_yield();  // CUDA's default wait spins
      lock.lock();
      advance();
    }
  }
  cudaError_t queue(cudaStream_t handle, Command command) {
    auto* stream = stream_of(handle);
    m.contexts[device] = true;
    if (stream->capture) {
      stream->capture->push_back(command);
      return m.sticky;
    }
    wait_until([&] { return stream->commands.size() < LAUNCH_QUEUE; });
    command.queued = now();
    stream->commands.push_back(command);
    m.busy.insert(stream);
    return m.sticky;
  }
};

// A call of the runtime: it waits for the driver's lock, and notes whether Python's is held.
struct Call : Access {
  explicit Call(const char* name) {
    static auto holds_gil = (int (*)())dlsym(RTLD_DEFAULT, "PyGILState_Check");
    if (holds_gil && holds_gil()) m.calls_with_gil[name]++;
    m.blocked_calls++;
    wait_until([&] { return now() >= m.locked_until; });
    m.blocked_calls--;
  }
  // A query or a wait spoils a capture if both it and the thread have the mode `global`.
  // Source: cudaThreadExchangeStreamCaptureMode, which does not list the unsafe calls.
  template <class Condition> cudaError_t ask(Condition is_done, bool waits) {
    if (m.global_captures && capture_mode == cudaStreamCaptureModeGlobal) {
      m.is_capture_spoiled = true;
      return cudaErrorStreamCaptureUnsupported;
    }
    if (waits) wait_until([&] { return m.sticky || is_done(); });
    return m.sticky ? m.sticky : is_done() ? cudaSuccess : cudaErrorNotReady;
  }
};
#define CALL Call call(__func__)
