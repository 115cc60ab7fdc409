// The CUDA runtime and driver beneath an unchanged CUDA build of torch (LD_PRELOAD), and the
// controls that tests use. It is not a GPU, and decides no question about hardware.
#include <sys/mman.h>

#include "device.h"

namespace {
struct Event { Moment at = std::make_shared<double>(0); };
Moment& moment_of(cudaEvent_t event) { return ((Event*)event)->at; }
thread_local cudaStream_t configured = nullptr;

void* reserve(size_t size) {
  return mmap(0, size ? size : 1, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
}
bool is_pinned(const void* address) {
  for (auto& [start, size] : machine().pinned)
    if (start <= (char*)address && (char*)address < start + size) return true;
  return false;
}
cudaError_t query(const char* name, cudaEvent_t event, bool waits) {
  Call call(name);
  return call.ask([at = moment_of(event)] { return std::isfinite(*at); }, waits);
}
cudaError_t elapsed(const char* name, float* milliseconds, cudaEvent_t begin, cudaEvent_t end) {
  Call call(name);
  *milliseconds = 1e3 * (*moment_of(end) - *moment_of(begin));
  return call.ask([&] { return std::isfinite(*milliseconds); }, false);
}
}  // namespace
#define OK return cudaSuccess

extern "C" {
// Controls; see stub_control.py.
void stub_work(cudaStream_t s, double seconds) { Access().queue(s, {seconds}); }
size_t stub_hold(cudaStream_t s) {
  Access access;
  access.m.holds.push_back(unknown());
  size_t number = access.m.holds.size() - 1;
  access.queue(s, {0, nullptr, access.m.holds.back()});
  return number;
}
void stub_release(size_t number) { Access access; *access.m.holds[number] = std::min(*access.m.holds[number], now()); }
void stub_fail(cudaStream_t s) { Access().queue(s, {0, [] { machine().sticky = cudaErrorIllegalAddress; }}); }
void stub_hang_collectives() { Access().m.collectives_after = unknown(); }
void stub_pass_collectives() { Access().m.collectives_after = nullptr; }
void stub_lock_driver(double seconds) { Access().m.locked_until = now() + seconds; }
int stub_blocked_calls() { return Access().m.blocked_calls; }
void stub_bandwidth(double bytes_per_second) { Access().m.bytes_per_second = bytes_per_second; }
double stub_waited_seconds() { return Access().m.waited_seconds; }
long stub_calls_with_gil(const char* name) { return Access().m.calls_with_gil[name]; }

// Devices and contexts.
int cuDevicePrimaryCtxGetState(int d, unsigned* flags, int* active) { *flags = 0; *active = machine().contexts[d]; return 0; }
int cuCtxGetCurrent(void** c) { *c = machine().contexts[device] ? &machine().contexts[device] : nullptr; return 0; }
int cuDevicePrimaryCtxRetain(void** c, int d) { machine().contexts[d] = true; *c = &machine().contexts[d]; return 0; }
int cuDeviceGet(int* out, int d) { *out = d; return 0; }
cudaError_t cudaGetDeviceCount(int* n) { *n = DEVICES; OK; }
cudaError_t cudaGetDevice(int* d) { *d = device; OK; }
cudaError_t cudaSetDevice(int d) { CALL; device = d; call.m.contexts[d] = true; OK; }
cudaError_t cudaDriverGetVersion(int* v) { *v = 13000; OK; }
cudaError_t cudaRuntimeGetVersion(int* v) { *v = 13000; OK; }
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* p, int d) {
  memset(p, 0, sizeof *p);
  strcpy(p->name, "stub");
  p->uuid.bytes[15] = d + 1;
  p->major = 9;
  p->multiProcessorCount = 132;
  p->warpSize = 32;
  p->totalGlobalMem = 80ul << 30;
  p->maxThreadsPerBlock = 1024;
  p->maxThreadsPerMultiProcessor = 2048;
  p->sharedMemPerBlock = 48 << 10;
  p->sharedMemPerBlockOptin = p->sharedMemPerMultiprocessor = 227 << 10;
  p->regsPerBlock = p->regsPerMultiprocessor = 65536;
  p->maxBlocksPerMultiProcessor = 32;
  for (int i = 0; i < 3; i++) p->maxGridSize[i] = i ? 65535 : 2147483647, p->maxThreadsDim[i] = 1024;
  OK;
}
cudaError_t cudaDeviceGetAttribute(int* v, cudaDeviceAttr, int) { *v = 1; OK; }
cudaError_t cudaDeviceGetStreamPriorityRange(int* low, int* high) { *low = 0; *high = -5; OK; }

// Memory. It is never freed.
cudaError_t cudaMemGetInfo(size_t* free, size_t* total) { *free = *total = 80ul << 30; OK; }
cudaError_t cudaMalloc(void** p, size_t n) { CALL; call.m.contexts[device] = true; *p = reserve(n); return call.m.sticky; }
cudaError_t cudaHostRegister(void* p, size_t n, unsigned) {
  CALL;
  call.m.contexts[device] = true;
  if (is_pinned(p)) return cudaErrorHostMemoryAlreadyRegistered;
  call.m.pinned[(char*)p] = n;
  OK;
}
cudaError_t cudaHostAlloc(void** p, size_t n, unsigned) { *p = reserve(n); return cudaHostRegister(*p, n, 0); }
cudaError_t cudaHostUnregister(void* p) { CALL; call.m.pinned.erase((char*)p); OK; }
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* a, const void* p) {
  CALL;
  memset(a, 0, sizeof *a);
  if (is_pinned(p)) a->type = cudaMemoryTypeHost;
  OK;
}
// With memory that is not pinned, an upload is staged at once and a download blocks the host.
// Source: CUDA's "API synchronization behavior".
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t n, cudaMemcpyKind kind, cudaStream_t s) {
  CALL;
  bool is_download = kind == cudaMemcpyDeviceToHost;
  Command copy{is_download ? n / call.m.bytes_per_second : 0, [=] { memmove(to, from, n); }};
  if (kind == cudaMemcpyHostToDevice && !is_pinned(from))
    copy.effect = [to, staged = std::string((char*)from, n)] { memcpy(to, staged.data(), staged.size()); };
  if (is_download && is_pinned(to)) copy.effect = [=] { if (is_pinned(to)) memmove(to, from, n); };
  else if (is_download) copy.ended = unknown();
  call.queue(s, copy);
  return copy.ended ? call.ask([&] { return std::isfinite(*copy.ended); }, true) : call.m.sticky;
}
cudaError_t cudaMemsetAsync(void* p, int v, size_t n, cudaStream_t s) { CALL; return call.queue(s, {0, [=] { memset(p, v, n); }}); }

// Streams and events.
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* s, unsigned, int) {
  CALL;
  call.m.contexts[device] = true;
  *s = (cudaStream_t) new Stream;
  OK;
}
cudaError_t cudaStreamCreateWithFlags(cudaStream_t* s, unsigned) { return cudaStreamCreateWithPriority(s, 0, 0); }
cudaError_t cudaStreamQuery(cudaStream_t s) { CALL; return call.ask([&] { return stream_of(s)->commands.empty(); }, false); }
cudaError_t cudaStreamSynchronize(cudaStream_t s) { CALL; return call.ask([&] { return stream_of(s)->commands.empty(); }, true); }
cudaError_t cudaDeviceSynchronize() { CALL; return call.ask([&] { return call.m.busy.empty(); }, true); }
cudaError_t cudaStreamWaitEvent(cudaStream_t s, cudaEvent_t e, unsigned) { CALL; return call.queue(s, {0, nullptr, moment_of(e), nullptr, true}); }
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* e, unsigned) { CALL; call.m.contexts[device] = true; *e = (cudaEvent_t) new Event; OK; }
cudaError_t cudaEventDestroy(cudaEvent_t e) { CALL; delete (Event*)e; OK; }
cudaError_t cudaEventRecord(cudaEvent_t e, cudaStream_t s) { CALL; return call.queue(s, {0, nullptr, nullptr, moment_of(e) = unknown()}); }
cudaError_t cudaEventRecordWithFlags(cudaEvent_t e, cudaStream_t s, unsigned) { return cudaEventRecord(e, s); }
cudaError_t cudaEventQuery(cudaEvent_t e) { return query(__func__, e, false); }
cudaError_t cudaEventSynchronize(cudaEvent_t e) { return query(__func__, e, true); }
cudaError_t cudaEventElapsedTime(float* ms, cudaEvent_t a, cudaEvent_t b) { return elapsed(__func__, ms, a, b); }
// The driver's codes for these errors equal the runtime's.
int cuEventQuery(cudaEvent_t e) { return query(__func__, e, false); }
int cuEventElapsedTime(float* ms, cudaEvent_t a, cudaEvent_t b) { return elapsed(__func__, ms, a, b); }

// Kernels.
cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* n, const void*, int, size_t, unsigned) { *n = 1; OK; }
cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* a, const void*) {
  memset(a, 0, sizeof *a);
  a->maxThreadsPerBlock = 1024;
  a->ptxVersion = a->binaryVersion = 90;
  OK;
}
unsigned __cudaPushCallConfiguration(dim3, dim3, size_t, cudaStream_t s) { configured = s; return 0; }
int __cudaPopCallConfiguration(dim3*, dim3*, size_t*, cudaStream_t* s) { *s = configured; return 0; }
cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t s) { CALL; return call.queue(s, {}); }
int __cudaLaunchKernel(void*, dim3, dim3, void**, size_t, cudaStream_t s) { return cudaLaunchKernel(0, {}, {}, 0, 0, s); }
cudaError_t cudaGetLastError() { return Access().m.sticky; }

// Graphs, of one stream each.
cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) { std::swap(*mode, capture_mode); OK; }
cudaError_t cudaStreamBeginCapture(cudaStream_t s, cudaStreamCaptureMode mode) {
  CALL;
  stream_of(s)->capture = new Graph;
  call.m.global_captures = mode == cudaStreamCaptureModeGlobal;
  call.m.is_capture_spoiled = false;
  OK;
}
cudaError_t cudaStreamEndCapture(cudaStream_t s, cudaGraph_t* graph) {
  CALL;
  *graph = (cudaGraph_t)stream_of(s)->capture;
  stream_of(s)->capture = nullptr;
  call.m.global_captures = 0;
  return call.m.is_capture_spoiled ? cudaErrorStreamCaptureInvalidated : cudaSuccess;
}
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t s, cudaStreamCaptureStatus* status, unsigned long long* id,
    cudaGraph_t* graph, const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t* dependencies) {
  Access access;
  auto* capture = stream_of(s)->capture;
  *status = capture ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  if (id) *id = (size_t)capture;
  if (graph) *graph = (cudaGraph_t)capture;
  if (dependencies) *dependencies = 0;
  OK;
}
cudaError_t cudaStreamIsCapturing(cudaStream_t s, cudaStreamCaptureStatus* status) {
  return cudaStreamGetCaptureInfo(s, status, 0, 0, 0, 0, 0);
}
cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t*, size_t* n) { *n = ((Graph*)graph)->size(); OK; }
cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* out, cudaGraph_t graph, unsigned long long) { *out = (cudaGraphExec_t)graph; OK; }
cudaError_t cudaGraphLaunch(cudaGraphExec_t graph, cudaStream_t s) {
  CALL;
  for (auto& command : *(Graph*)graph) call.queue(s, command);
  return call.m.sticky;
}
}
