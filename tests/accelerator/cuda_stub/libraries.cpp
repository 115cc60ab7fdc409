// cuBLAS and NCCL. Reductions leave their values, and a gather gives what it would if all ranks had
// the same. Sends arrive as files in the folder CUDA_STUB_MESSAGES; without it they move nothing.
#include <fstream>

#include "device.h"

namespace {
struct Id { char bytes[128]; };
// By ncclDataType_t.
const size_t SIZES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};

struct Communicator {
  int ranks, rank;
  std::string id;
  std::map<std::string, int> sent;

  // Return the file of the next message between two ranks; empty: messages are not passed.
  std::string next_message(int from, int to) {
    auto* folder = getenv("CUDA_STUB_MESSAGES");
    auto pair = id + "." + std::to_string(from) + "." + std::to_string(to);
    return folder ? folder + ("/" + pair) + "." + std::to_string(sent[pair]++) : "";
  }
};

// The transfers of a group are launched at its end, after the event that torch records for their
// start. They run together, so its receives must not stand before its sends.
thread_local int group_depth = 0;
thread_local std::vector<std::function<void()>> group_sends, group_receives;
// What this rank broadcasts in the group, and its size.
thread_local std::pair<void*, size_t> group_broadcast;

int collective(cudaStream_t s, std::function<void()> effect = nullptr, std::function<bool()> has_arrived = nullptr) {
  Call call("collective");
  Command command{0, effect, call.m.collectives_after};
  command.has_arrived = has_arrived;
  call.queue(s, command);
  advance();
  return 0;
}

int transfer(std::vector<std::function<void()>>& of_group, std::function<void()> launch) {
  group_depth ? of_group.push_back(launch) : launch();
  return 0;
}
}  // namespace

extern "C" {
int cublasCreate_v2(void** handle) { *handle = malloc(8); return 0; }
int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int, void*, int* n) { *n = 1; return 0; }

int ncclGetUniqueId(Id* id) { snprintf(id->bytes, sizeof *id, "%d-%.9f", getpid(), now()); return 0; }
int ncclCommInitRankConfig(Communicator** out, int ranks, Id id, int rank, void*) {
  *out = new Communicator{ranks, rank, id.bytes};
  return 0;
}
int ncclCommInitRankScalable(Communicator** out, int ranks, int rank, int, Id* ids, void*) {
  return ncclCommInitRankConfig(out, ranks, *ids, rank, nullptr);
}
int ncclCommCount(Communicator* c, int* ranks) { *ranks = c->ranks; return 0; }
int ncclCommUserRank(Communicator* c, int* rank) { *rank = c->rank; return 0; }
int ncclCommSplit(void* from, int, int, void** communicator, void*) { *communicator = from; return 0; }
int ncclCommGetAsyncError(void*, int* error) { *error = 0; return 0; }
// The kernels of hanging collectives return, and the work behind them runs.
int ncclCommAbort(void*) {
  Access access;
  if (auto& after = access.m.collectives_after) *after = std::min(*after, now());
  return 0;
}
int ncclAllReduce(void*, void*, size_t, int, int, void*, cudaStream_t s) { return collective(s); }
int ncclReduceScatter(void*, void*, size_t, int, int, void*, cudaStream_t s) { return collective(s); }
int ncclAllGather(void* from, char* to, size_t count, int type, Communicator* c, cudaStream_t s) {
  return collective(s, [=, size = count * SIZES[type]] {
    for (int i = 0; i < c->ranks; i++) memmove(to + i * size, from, size);
  });
}
// nccl2 gathers into a list with a group of broadcasts, one from each rank.
int ncclBroadcast(void* from, void* to, size_t count, int type, int root, Communicator* c, cudaStream_t s) {
  size_t size = count * SIZES[type];
  if (group_depth && root == c->rank) group_broadcast = {from, size};
  if (!group_depth) return collective(s);
  return transfer(group_sends, [=] {
    auto [own, own_size] = group_broadcast;
    collective(s, [=] { memmove(to, own, std::min(size, own_size)); });
  });
}
int ncclSend(char* from, size_t count, int type, int peer, Communicator* c, cudaStream_t s) {
  auto file = c->next_message(c->rank, peer);
  if (file.empty()) return transfer(group_sends, [=] { collective(s); });
  auto write = [=] {
    std::ofstream(file + ".part").write(from, count * SIZES[type]);
    rename((file + ".part").c_str(), file.c_str());
  };
  return transfer(group_sends, [=] { collective(s, write); });
}
int ncclRecv(char* to, size_t count, int type, int peer, Communicator* c, cudaStream_t s) {
  auto file = c->next_message(peer, c->rank);
  if (file.empty()) return transfer(group_receives, [=] { collective(s); });
  return transfer(group_receives, [=] {
    collective(s, [=] { std::ifstream(file).read(to, count * SIZES[type]); }, [=] { return !access(file.c_str(), F_OK); });
  });
}
int ncclGroupStart() { group_depth++; return 0; }
int ncclGroupEnd() {
  if (--group_depth) return 0;
  for (auto* launches : {&group_sends, &group_receives}) {
    for (auto& launch : *launches) launch();
    launches->clear();
  }
  group_broadcast = {};
  return 0;
}
}
