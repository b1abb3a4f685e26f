// A mock of the CUDA runtime. With LD_PRELOAD, torch's CUDA build calls these functions in place of
// NVIDIA's. A card's memory is host memory, and no kernel runs here: operations.py computes.
#define _GNU_SOURCE
#include "mock.h"

#include <fcntl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum { CARDS = 16, VERSION = 13000 };

// As in CUDA, each thread has its own card, and a new thread begins with card 0.
static __thread int current;
static __thread cudaError_t last_error;

// Settings are read at each use, since a forked process gets its environment late.
static long setting(const char *name, long otherwise) {
  const char *value = getenv(name);
  return value ? atol(value) : otherwise;
}

const char *folder(void) { return getenv("MOCK_CUDA_FOLDER"); }

double now(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec + time.tv_nsec / 1e9;
}

void mock_refuse(const char *reason) {
  char path[4096];
  snprintf(path, sizeof path, "%s/refused", folder());
  int file = open(path, O_WRONLY | O_CREAT | O_APPEND, 0600);
  dprintf(file, "%s\n", reason);
  close(file);
  fprintf(stderr, "mock CUDA: %s\n", reason);
}

void refuse(const char *format, ...) {
  char reason[1024];
  va_list values;
  va_start(values, format);
  vsnprintf(reason, sizeof reason, format, values);
  va_end(values);
  mock_refuse(reason);
}

// Torch asks for the error of a kernel only afterwards.
static cudaError_t fail(cudaError_t error) { return last_error = error; }
cudaError_t cudaPeekAtLastError(void) { return last_error; }
cudaError_t cudaGetLastError(void) {
  cudaError_t error = last_error;
  last_error = cudaSuccess;
  return error;
}

// ---- Cards and contexts ----

static pthread_mutex_t context_lock = PTHREAD_MUTEX_INITIALIZER;
static atomic_bool has_context[CARDS];

static size_t card_bytes(void) { return (size_t)setting("MOCK_CUDA_MIB", 16384) << 20; }

// Returns -1 for a card that this process does not see.
int in_host(int card) {
  const char *visible = getenv("CUDA_VISIBLE_DEVICES");
  if (card < 0 || card >= CARDS) return -1;
  if (!visible) return card;
  for (; card > 0 && visible; card--) {
    visible = strchr(visible, ',');
    if (visible) visible++;
  }
  return visible && *visible ? atoi(visible) : -1;
}

// In exclusive mode a card serves one process. The system ends this lock when the process ends.
static bool lock_card(int card) {
  char path[4096];
  snprintf(path, sizeof path, "%s/card-%d", folder(), in_host(card));
  int file = open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
  if (lockf(file, F_TLOCK, 0) == 0) return true;
  close(file);
  return false;
}

// Since CUDA 12, cudaSetDevice opens a context on the card, as does each call that needs one.
static cudaError_t open_context(const char *caller) {
  if (has_context[current]) return cudaSuccess;
  pthread_mutex_lock(&context_lock);
  has_context[current] = !setting("MOCK_CUDA_EXCLUSIVE", 1) || lock_card(current);
  pthread_mutex_unlock(&context_lock);
  if (has_context[current]) return cudaSuccess;
  refuse("a second context on cuda:%d, which is in exclusive mode: %s in %s thread of rank %s",
         current, caller, gettid() == getpid() ? "the main" : "another", getenv("RANK") ?: "0");
  return fail(cudaErrorDevicesUnavailable);
}

#define NEEDS_CONTEXT                            \
  do {                                           \
    cudaError_t error = open_context(__func__);  \
    if (error != cudaSuccess) return error;      \
  } while (0)

cudaError_t cudaGetDeviceCount(int *count) {
  for (*count = 0; in_host(*count) >= 0; ++*count) continue;
  return *count ? cudaSuccess : fail(cudaErrorNoDevice);
}

cudaError_t cudaGetDevice(int *card) {
  *card = current;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int card) {
  if (in_host(card) < 0) return fail(cudaErrorInvalidDevice);
  current = card;
  return open_context(__func__);
}

cudaError_t cudaGetDeviceProperties(struct cudaDeviceProp *properties, int card) {
  *properties = (struct cudaDeviceProp){
      .name = "mock A100",
      .major = 8,
      .totalGlobalMem = card_bytes(),
      .multiProcessorCount = 108,
      .warpSize = 32,
      .maxThreadsPerBlock = 1024,
      .maxThreadsPerMultiProcessor = 2048,
      .sharedMemPerBlock = 49152,
      .maxGridSize = {65535, 65535, 65535},
      .maxThreadsDim = {1024, 1024, 64},
      .uuid.bytes = {1 + in_host(card)},
      .pciBusID = in_host(card),
  };
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int *value, enum cudaDeviceAttr attribute, int card) {
  *value = attribute == cudaDevAttrComputeCapabilityMajor ? 8 : 0;
  return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int *can, int card, int peer) {
  *can = 0;
  return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int *version) {
  *version = VERSION;
  return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int *version) { return cudaDriverGetVersion(version); }

// Torch asks the driver, not the runtime, whether a card has a context. So this library is also
// built under the driver's name, libcuda.so.1.
int cuInit(unsigned flags) { return 0; }

int cuDevicePrimaryCtxGetState(int card, unsigned *flags, int *active) {
  *flags = 0;
  *active = has_context[card];
  return 0;
}

int cuCtxGetCurrent(void **context) {
  *context = has_context[current] ? &has_context[current] : NULL;
  return 0;
}

// ---- Streams and events ----
//
// Only collectives, and waits for them, are queued: a thread for each stream runs them. So a rank
// continues while its collective waits for the others, as with NCCL. A kernel or a copy is not
// queued. The caller waits until the stream is idle, and then does the work itself.

typedef struct Task {
  void (*run)(void *);
  void *argument;
  struct Task *next;
} Task;

struct CUstream_st {
  int priority;
  bool has_thread;
  Task *first, *last;
  long queued, finished;
};

// An event has happened when its stream has finished so many tasks.
struct CUevent_st {
  cudaStream_t stream;
  long tasks;
  double seconds;
};

static struct CUstream_st default_streams[CARDS];
static long unfinished;  // Tasks of all streams.
static pthread_mutex_t stream_lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t streams_changed = PTHREAD_COND_INITIALIZER;

static cudaStream_t or_default(int card, cudaStream_t stream) {
  bool is_default = !stream || stream == cudaStreamLegacy || stream == cudaStreamPerThread;
  return is_default ? &default_streams[card] : stream;
}

static void *run_tasks(void *own) {
  cudaStream_t stream = own;
  pthread_mutex_lock(&stream_lock);
  for (;;) {
    while (!stream->first) pthread_cond_wait(&streams_changed, &stream_lock);
    Task *task = stream->first;
    stream->first = task->next;
    pthread_mutex_unlock(&stream_lock);
    task->run(task->argument);
    free(task);
    pthread_mutex_lock(&stream_lock);
    stream->finished++;
    unfinished--;
    pthread_cond_broadcast(&streams_changed);
  }
  return NULL;
}

void enqueue(int card, cudaStream_t stream, void (*run)(void *), void *argument) {
  Task *task = malloc(sizeof *task);
  *task = (Task){run, argument, NULL};
  stream = or_default(card, stream);
  pthread_mutex_lock(&stream_lock);
  if (!stream->has_thread) {
    pthread_t thread;
    stream->has_thread = pthread_create(&thread, NULL, run_tasks, stream) == 0;
  }
  if (stream->first) stream->last->next = task;
  else stream->first = task;
  stream->last = task;
  stream->queued++;
  unfinished++;
  pthread_cond_broadcast(&streams_changed);
  pthread_mutex_unlock(&stream_lock);
}

static struct CUevent_st end_of(int card, cudaStream_t stream) {
  stream = or_default(card, stream);
  pthread_mutex_lock(&stream_lock);
  struct CUevent_st end = {stream, stream->queued, now()};
  pthread_mutex_unlock(&stream_lock);
  return end;
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  pthread_mutex_lock(&stream_lock);
  bool happened = !event->stream || event->stream->finished >= event->tasks;
  pthread_mutex_unlock(&stream_lock);
  return happened ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  pthread_mutex_lock(&stream_lock);
  while (event->stream && event->stream->finished < event->tasks)
    pthread_cond_wait(&streams_changed, &stream_lock);
  pthread_mutex_unlock(&stream_lock);
  return cudaSuccess;
}

void mock_wait_for_stream(int card, cudaStream_t stream) {
  struct CUevent_st end = end_of(card, stream);
  cudaEventSynchronize(&end);
}

static void wait_for_all_streams(void) {
  pthread_mutex_lock(&stream_lock);
  while (unfinished) pthread_cond_wait(&streams_changed, &stream_lock);
  pthread_mutex_unlock(&stream_lock);
}

static void wait_and_free(void *event) {
  cudaEventSynchronize(event);
  free(event);
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags) {
  NEEDS_CONTEXT;
  if (cudaEventQuery(event) == cudaSuccess) return cudaSuccess;
  // A copy, since the program may record the event again.
  enqueue(current, stream, wait_and_free, memcpy(malloc(sizeof *event), event, sizeof *event));
  return cudaSuccess;
}

atomic_llong mock_synchronizations;

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  NEEDS_CONTEXT;
  mock_synchronizations++;
  mock_wait_for_stream(current, stream);
  return cudaSuccess;
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  NEEDS_CONTEXT;
  struct CUevent_st end = end_of(current, stream);
  return cudaEventQuery(&end);
}

cudaError_t cudaDeviceSynchronize(void) {
  NEEDS_CONTEXT;
  mock_synchronizations++;
  wait_for_all_streams();
  return cudaSuccess;
}

cudaError_t cudaDeviceGetStreamPriorityRange(int *least, int *greatest) {
  NEEDS_CONTEXT;
  *least = 0;
  *greatest = -5;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned flags, int priority) {
  NEEDS_CONTEXT;
  *stream = calloc(1, sizeof **stream);
  (*stream)->priority = priority;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t *stream, unsigned flags) {
  return cudaStreamCreateWithPriority(stream, flags, 0);
}

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int *priority) {
  *priority = or_default(current, stream)->priority;
  return cudaSuccess;
}

// Events may still refer to the stream, so it stays.
cudaError_t cudaStreamDestroy(cudaStream_t stream) { return cudaSuccess; }

cudaError_t cudaEventCreateWithFlags(cudaEvent_t *event, unsigned flags) {
  NEEDS_CONTEXT;
  *event = calloc(1, sizeof **event);
  return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t *event) { return cudaEventCreateWithFlags(event, 0); }

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  NEEDS_CONTEXT;
  *event = end_of(current, stream);
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned flags) {
  return cudaEventRecord(event, stream);
}

cudaError_t cudaEventElapsedTime(float *ms, cudaEvent_t begin, cudaEvent_t end) {
  *ms = 1e3 * (end->seconds - begin->seconds);
  return cudaEventQuery(end);
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  free(event);
  return cudaSuccess;
}

// The mock's CUDA graphs are in graphs.py, so no stream of the runtime ever captures one.
cudaError_t cudaStreamIsCapturing(cudaStream_t stream, enum cudaStreamCaptureStatus *status) {
  NEEDS_CONTEXT;
  *status = cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, enum cudaStreamCaptureStatus *status,
                                     unsigned long long *id, cudaGraph_t *graph,
                                     const cudaGraphNode_t **nodes,
                                     const cudaGraphEdgeData **edges, size_t *count) {
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaThreadExchangeStreamCaptureMode(enum cudaStreamCaptureMode *mode) {
  return cudaSuccess;
}

// ---- Memory ----

typedef struct Block {
  char *begin;
  size_t bytes;
  int card;  // Or PINNED.
  bool registered;  // The program owns the memory, and has only pinned it.
  struct Block *next;
} Block;

// Torch's allocators ask for few large blocks, so a list will do.
static Block *blocks;
static size_t taken[CARDS];
static pthread_mutex_t memory_lock = PTHREAD_MUTEX_INITIALIZER;

static bool add_block(Block block) {
  pthread_mutex_lock(&memory_lock);
  bool fits = block.card == PINNED || block.bytes <= card_bytes() - taken[block.card];
  if (fits) {
    if (block.card != PINNED) taken[block.card] += block.bytes;
    block.next = blocks;
    blocks = memcpy(malloc(sizeof block), &block, sizeof block);
  }
  pthread_mutex_unlock(&memory_lock);
  return fits;
}

static cudaError_t allocate(void **address, size_t bytes, int card) {
  *address = NULL;
  if (!bytes) return cudaSuccess;
  // The host pays only for pages that are written, so a test can fill a large card for free.
  // Linux counts shared pages apart, so a process's RssAnon is what it would take on a real host.
  int flags = (card == PINNED ? MAP_PRIVATE : MAP_SHARED) | MAP_ANONYMOUS | MAP_NORESERVE;
  char *begin = mmap(NULL, bytes, PROT_READ | PROT_WRITE, flags, -1, 0);
  if (begin == MAP_FAILED) return fail(cudaErrorMemoryAllocation);
  if (!add_block((Block){begin, bytes, card})) {
    // This is not noted as refused: torch empties its cache and tries again.
    munmap(begin, bytes);
    return fail(cudaErrorMemoryAllocation);
  }
  *address = begin;
  return cudaSuccess;
}

cudaError_t cudaMalloc(void **address, size_t bytes) {
  NEEDS_CONTEXT;
  return allocate(address, bytes, current);
}

cudaError_t cudaHostAlloc(void **address, size_t bytes, unsigned flags) {
  NEEDS_CONTEXT;
  return allocate(address, bytes, PINNED);
}

cudaError_t cudaHostRegister(void *address, size_t bytes, unsigned flags) {
  NEEDS_CONTEXT;
  add_block((Block){address, bytes, PINNED, .registered = true});
  return cudaSuccess;
}

cudaError_t cudaFree(void *address) {
  wait_for_all_streams();  // As CUDA does: a collective may still use the memory.
  pthread_mutex_lock(&memory_lock);
  Block **link = &blocks;
  while (*link && (*link)->begin != address) link = &(*link)->next;
  Block *block = *link;
  if (block) {
    *link = block->next;
    if (block->card != PINNED) taken[block->card] -= block->bytes;
    if (!block->registered) munmap(block->begin, block->bytes);
    free(block);
  }
  pthread_mutex_unlock(&memory_lock);
  return cudaSuccess;
}

cudaError_t cudaFreeHost(void *address) { return cudaFree(address); }
cudaError_t cudaHostUnregister(void *address) { return cudaFree(address); }

cudaError_t cudaMemGetInfo(size_t *free, size_t *total) {
  NEEDS_CONTEXT;
  *total = card_bytes();
  *free = *total - taken[current];
  return cudaSuccess;
}

int mock_card_of(const void *address) {
  const char *at = address;
  pthread_mutex_lock(&memory_lock);
  Block *block = blocks;
  while (block && !(block->begin <= at && at < block->begin + block->bytes)) block = block->next;
  int card = block ? block->card : PAGEABLE;
  pthread_mutex_unlock(&memory_lock);
  return card;
}

cudaError_t cudaPointerGetAttributes(struct cudaPointerAttributes *found, const void *address) {
  int card = mock_card_of(address);
  *found = (struct cudaPointerAttributes){.type = cudaMemoryTypeDevice, .device = card};
  if (card < 0) {
    found->type = card == PINNED ? cudaMemoryTypeHost : cudaMemoryTypeUnregistered;
    found->device = current;
  }
  return cudaSuccess;
}

// ---- Copies and kernels ----

// Bytes that this process has copied. operations.py adds the copies that it makes itself.
atomic_llong mock_bytes_to_card, mock_bytes_to_host;

void mock_count_copy(bool to_card, size_t bytes) {
  *(to_card ? &mock_bytes_to_card : &mock_bytes_to_host) += bytes;
}

cudaError_t cudaMemcpyAsync(void *to, const void *from, size_t bytes, enum cudaMemcpyKind kind,
                            cudaStream_t stream) {
  NEEDS_CONTEXT;
  mock_wait_for_stream(current, stream);
  bool to_card = mock_card_of(to) >= 0, from_card = mock_card_of(from) >= 0;
  if (to_card != from_card) mock_count_copy(to_card, bytes);
  memmove(to, from, bytes);
  return cudaSuccess;
}

cudaError_t cudaMemcpy(void *to, const void *from, size_t bytes, enum cudaMemcpyKind kind) {
  return cudaMemcpyAsync(to, from, bytes, kind, NULL);
}

cudaError_t cudaMemcpyPeerAsync(void *to, int to_card, const void *from, int from_card,
                                size_t bytes, cudaStream_t stream) {
  return cudaMemcpyAsync(to, from, bytes, cudaMemcpyDeviceToDevice, stream);
}

cudaError_t cudaMemsetAsync(void *address, int value, size_t bytes, cudaStream_t stream) {
  NEEDS_CONTEXT;
  mock_wait_for_stream(current, stream);
  memset(address, value, bytes);
  return cudaSuccess;
}

// Compiled kernels end here. To skip one would leave garbage in its result.
static cudaError_t refuse_kernel(void) {
  refuse("a kernel was launched that the mock does not compute");
  return fail(cudaErrorNoKernelImageForDevice);
}

cudaError_t cudaLaunchKernel(const void *kernel, dim3 grid, dim3 block, void **arguments,
                             size_t shared, cudaStream_t stream) {
  return refuse_kernel();
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t *config, const void *kernel,
                                void **arguments) {
  return refuse_kernel();
}

// What nvcc makes of kernel<<<...>>>(...).
cudaError_t __cudaLaunchKernel(void *kernel, dim3 grid, dim3 block, void **arguments,
                               size_t shared, cudaStream_t stream) {
  return refuse_kernel();
}

cudaError_t __cudaGetKernel(void **kernel, const void *function) {
  *kernel = (void *)function;
  return cudaSuccess;
}
