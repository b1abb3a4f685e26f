// A mock of NCCL. Each message is a file, and a collective is a message from each rank to each.
//
// As with NCCL, making a communicator blocks until all ranks have come, and a collective only
// joins the queue of a stream. Where NCCL would hang or return garbage, the process is aborted.
#define _GNU_SOURCE
#include "mock.h"

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

// These have the values of nccl.h, which needs more of CUDA's headers than torch brings.
typedef enum { SUCCESS = 0, CUDA_ERROR = 1, INVALID_USAGE = 5 } Result;
typedef enum { I8, U8, I32, U32, I64, U64, F16, F32, F64, BF16, F8_E4M3, F8_E5M2 } Type;
typedef enum { SUM, PRODUCT, MAX, MIN, MEAN } Reduction;
typedef struct { char text[128]; } Id;
static const size_t WIDTH[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};

enum { MOST_RANKS = 64 };

typedef struct {
  Id id;
  int rank, size, card, splits;
  long collectives, sent[MOST_RANKS], received[MOST_RANKS];
  atomic_long unfinished;
  atomic_bool aborted;
} Communicator;

typedef enum {
  ALL_REDUCE, REDUCE, REDUCE_SCATTER, BROADCAST, ALL_GATHER, GATHER, ALL_TO_ALL, SEND, RECEIVE
} Kind;
static const char *NAMES[] = {"all-reduce", "reduce",     "reduce-scatter", "broadcast", "all-gather",
                              "gather",     "all-to-all", "send",           "receive"};

typedef struct {
  Kind kind;
  const char *from;
  char *to;
  size_t count;  // Entries in one message.
  Type type;
  Reduction reduction;
  int peer;  // Or the root.
  Communicator *communicator;
  cudaStream_t stream;
  long number;  // Among the communicator's collectives, or among its messages with that peer.
} Call;

static bool is_collective(Kind kind) { return kind != SEND && kind != RECEIVE; }
static bool reduces(Kind kind) { return kind <= REDUCE_SCATTER; }
static size_t bytes_of(const Call *call) { return call->count * WIDTH[call->type]; }

static bool has_input(const Call *call, int rank) {
  return call->kind == BROADCAST ? rank == call->peer : call->kind != RECEIVE;
}

static bool has_output(const Call *call, int rank) {
  return call->kind == REDUCE || call->kind == GATHER ? rank == call->peer : call->kind != SEND;
}

// ---- Messages ----

// A message begins with what its sender is doing, in words. The receiver must be doing the same.
typedef struct { char text[128]; } Heading;

static Heading heading_of(const Call *call) {
  Heading heading = {0};
  if (!is_collective(call->kind))
    sprintf(heading.text, "a message of %zu bytes", bytes_of(call));
  else if (reduces(call->kind))
    sprintf(heading.text, "%s of %zu entries (type %d, reduction %d, root %d)", NAMES[call->kind],
            call->count, call->type, call->reduction, call->peer);
  else
    sprintf(heading.text, "%s of %zu bytes (root %d)", NAMES[call->kind], bytes_of(call), call->peer);
  return heading;
}

static char *path_of(const Call *call, int sender, int receiver, const char *suffix) {
  char *path;
  if (asprintf(&path, "%s/%s.%s-%ld.%d-to-%d%s", folder(), call->communicator->id.text,
               is_collective(call->kind) ? "collective" : "message", call->number, sender, receiver,
               suffix) < 0)
    abort();
  return path;
}

static void send_to(const Call *call, int receiver, const char *data, size_t bytes) {
  Heading heading = heading_of(call);
  int rank = call->communicator->rank;
  char *draft = path_of(call, rank, receiver, ".draft"), *path = path_of(call, rank, receiver, "");
  FILE *file = fopen(draft, "w");
  // The receiver sees the file only when it is whole.
  if (!file || !fwrite(&heading, sizeof heading, 1, file) || fwrite(data, 1, bytes, file) < bytes ||
      fclose(file) || rename(draft, path)) {
    refuse("cannot write %s: %m", path);
    abort();
  }
  free(draft);
  free(path);
}

// Returns false if the communicator was aborted before the message came.
static bool receive_from(const Call *call, int sender, char *data, size_t bytes) {
  Communicator *communicator = call->communicator;
  char *path = path_of(call, sender, communicator->rank, "");
  FILE *file;
  for (double began = now(); !(file = fopen(path, "r")) && !communicator->aborted;)
    usleep(now() - began < 0.02 ? 300 : 3000);  // A long wait leaves the cores to the other ranks.
  if (file) {
    Heading own = heading_of(call), theirs = {0};
    if (!fread(&theirs, sizeof theirs, 1, file) || strcmp(own.text, theirs.text) ||
        fread(data, 1, bytes, file) < bytes) {
      refuse("collectives do not match: rank %d is in %s, and rank %d in %s", communicator->rank,
             own.text, sender, theirs.text);
      abort();
    }
    fclose(file);
    unlink(path);
  }
  free(path);
  return file != NULL;
}

// ---- Reductions ----

// It holds every int64 exactly.
typedef long double Number;

static float from_bfloat16(uint16_t bits) {
  union { uint32_t bits; float value; } wide = {.bits = (uint32_t)bits << 16};
  return wide.value;
}

static uint16_t to_bfloat16(float value) {
  union { float value; uint32_t bits; } wide = {.value = value};
  if (value != value) return 0x7fc0;
  return (wide.bits + 0x7fff + (wide.bits >> 16 & 1)) >> 16;  // To the nearest, ties to even.
}

static Number load(const void *data, size_t i, Type type) {
  switch (type) {
    case I8: return ((const int8_t *)data)[i];
    case U8: return ((const uint8_t *)data)[i];
    case I32: return ((const int32_t *)data)[i];
    case U32: return ((const uint32_t *)data)[i];
    case I64: return ((const int64_t *)data)[i];
    case U64: return ((const uint64_t *)data)[i];
    case F16: return ((const _Float16 *)data)[i];
    case BF16: return from_bfloat16(((const uint16_t *)data)[i]);
    case F32: return ((const float *)data)[i];
    default: return ((const double *)data)[i];
  }
}

static void store(void *data, size_t i, Type type, Number value) {
  switch (type) {
    case I8: case U8: ((uint8_t *)data)[i] = (int64_t)value; break;
    case I32: case U32: ((uint32_t *)data)[i] = (int64_t)value; break;
    case I64: ((int64_t *)data)[i] = value; break;
    case U64: ((uint64_t *)data)[i] = value; break;
    case F16: ((_Float16 *)data)[i] = value; break;
    case BF16: ((uint16_t *)data)[i] = to_bfloat16(value); break;
    case F32: ((float *)data)[i] = value; break;
    default: ((double *)data)[i] = value;
  }
}

static Number combined(Number a, Number b, Reduction reduction) {
  switch (reduction) {
    case PRODUCT: return a * b;
    case MAX: return b > a ? b : a;
    case MIN: return b < a ? b : a;
    default: return a + b;
  }
}

// `messages` holds those of all ranks, one after the other.
static void reduce(const Call *call, const char *messages) {
  int size = call->communicator->size;
  if (call->type == F32 && (call->reduction == SUM || call->reduction == MEAN)) {
    // The gradients of a real model, for which the general loop would take seconds.
    const float *values = (const float *)messages;
    for (size_t i = 0; i < call->count; i++) {
      float sum = values[i];
      for (int rank = 1; rank < size; rank++) sum += values[rank * call->count + i];
      ((float *)call->to)[i] = call->reduction == MEAN ? sum / size : sum;
    }
    return;
  }
  for (size_t i = 0; i < call->count; i++) {
    Number value = load(messages, i, call->type);
    for (int rank = 1; rank < size; rank++)
      value = combined(value, load(messages, rank * call->count + i, call->type), call->reduction);
    store(call->to, i, call->type, call->reduction == MEAN ? value / size : value);
  }
}

// ---- Calls ----

// Ranks without data for each other still send a heading, so that each mismatch is found.
static void run_collective(const Call *call) {
  int own = call->communicator->rank, size = call->communicator->size;
  size_t bytes = bytes_of(call);
  bool scatters = call->kind == REDUCE_SCATTER || call->kind == ALL_TO_ALL;
  for (int rank = 0; rank < size; rank++) {
    bool has_data = has_input(call, own) && has_output(call, rank);
    send_to(call, rank, call->from + (scatters ? rank * bytes : 0), has_data ? bytes : 0);
  }
  char *messages = reduces(call->kind) ? malloc(size * bytes) : call->to;
  bool complete = true;
  for (int rank = 0; rank < size && complete; rank++) {
    bool has_data = has_input(call, rank) && has_output(call, own);
    char *place = messages + (call->kind == BROADCAST ? 0 : rank * bytes);
    complete = receive_from(call, rank, place, has_data ? bytes : 0);
  }
  if (!reduces(call->kind)) return;
  if (complete && has_output(call, own)) reduce(call, messages);
  free(messages);
}

static void run_and_free(void *queued) {
  Call *call = queued;
  if (call->kind == SEND) send_to(call, call->peer, call->from, bytes_of(call));
  else if (call->kind == RECEIVE) receive_from(call, call->peer, call->to, bytes_of(call));
  else run_collective(call);
  call->communicator->unfinished--;
  free(call);
}

static __thread int group_depth, grouped_count;
static __thread Call **grouped;

static void start(Call *call) {
  call->communicator->unfinished++;
  enqueue(call->communicator->card, call->stream, run_and_free, call);
}

static Result submit(Call call) {
  Communicator *communicator = call.communicator;
  int rank = communicator->rank, card = communicator->card;
  if (call.count && ((has_input(&call, rank) && mock_card_of(call.from) != card) ||
                     (has_output(&call, rank) && mock_card_of(call.to) != card))) {
    refuse("%s was given an address that is not on cuda:%d", NAMES[call.kind], card);
    return CUDA_ERROR;
  }
  if (reduces(call.kind) && (call.reduction > MEAN || call.type > BF16)) {
    refuse("the mock does not compute %s", heading_of(&call).text);
    return INVALID_USAGE;
  }
  if (call.kind == SEND) call.number = communicator->sent[call.peer]++;
  else if (call.kind == RECEIVE) call.number = communicator->received[call.peer]++;
  else call.number = communicator->collectives++;
  Call *kept = memcpy(malloc(sizeof call), &call, sizeof call);
  // In a group, what waits starts after all sends: two ranks may both receive first.
  if (!group_depth || call.kind == SEND) {
    start(kept);
  } else {
    grouped = realloc(grouped, (grouped_count + 1) * sizeof *grouped);
    grouped[grouped_count++] = kept;
  }
  return SUCCESS;
}

Result ncclGroupStart(void) {
  group_depth++;
  return SUCCESS;
}

Result ncclGroupEnd(void) {
  if (--group_depth) return SUCCESS;
  for (int i = 0; i < grouped_count; i++) start(grouped[i]);
  grouped_count = 0;
  return SUCCESS;
}

Result ncclAllReduce(const void *from, void *to, size_t count, Type type, Reduction reduction,
                     Communicator *communicator, cudaStream_t stream) {
  return submit((Call){ALL_REDUCE, from, to, count, type, reduction, 0, communicator, stream});
}

Result ncclReduce(const void *from, void *to, size_t count, Type type, Reduction reduction,
                  int root, Communicator *communicator, cudaStream_t stream) {
  return submit((Call){REDUCE, from, to, count, type, reduction, root, communicator, stream});
}

Result ncclReduceScatter(const void *from, void *to, size_t count, Type type, Reduction reduction,
                         Communicator *communicator, cudaStream_t stream) {
  return submit((Call){REDUCE_SCATTER, from, to, count, type, reduction, 0, communicator, stream});
}

Result ncclBroadcast(const void *from, void *to, size_t count, Type type, int root,
                     Communicator *communicator, cudaStream_t stream) {
  return submit((Call){BROADCAST, from, to, count, type, SUM, root, communicator, stream});
}

Result ncclBcast(void *data, size_t count, Type type, int root, Communicator *communicator,
                 cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, communicator, stream);
}

Result ncclAllGather(const void *from, void *to, size_t count, Type type,
                     Communicator *communicator, cudaStream_t stream) {
  return submit((Call){ALL_GATHER, from, to, count, type, SUM, 0, communicator, stream});
}

Result ncclGather(const void *from, void *to, size_t count, Type type, int root,
                  Communicator *communicator, cudaStream_t stream) {
  return submit((Call){GATHER, from, to, count, type, SUM, root, communicator, stream});
}

Result ncclAlltoAll(const void *from, void *to, size_t count, Type type,
                    Communicator *communicator, cudaStream_t stream) {
  return submit((Call){ALL_TO_ALL, from, to, count, type, SUM, 0, communicator, stream});
}

Result ncclSend(const void *from, size_t count, Type type, int peer, Communicator *communicator,
                cudaStream_t stream) {
  return submit((Call){SEND, from, NULL, count, type, SUM, peer, communicator, stream});
}

Result ncclRecv(void *to, size_t count, Type type, int peer, Communicator *communicator,
                cudaStream_t stream) {
  return submit((Call){RECEIVE, NULL, to, count, type, SUM, peer, communicator, stream});
}

// ---- Communicators ----

// Blocks until each rank has given so many bytes of the host.
static void meet(Communicator *communicator, const void *own, void *all, size_t bytes) {
  run_collective(&(Call){ALL_GATHER, own, all, bytes, U8, .communicator = communicator,
                         .number = communicator->collectives++});
}

Result ncclGetUniqueId(Id *id) {
  *id = (Id){0};
  sprintf(id->text, "nccl-%d-%.9f", getpid(), now());
  return SUCCESS;
}

Result ncclCommInitRank(Communicator **made, int size, Id id, int rank) {
  int card, cards[MOST_RANKS];
  cudaGetDevice(&card);
  if (cudaSetDevice(card) != cudaSuccess) return CUDA_ERROR;
  if (size > MOST_RANKS) return INVALID_USAGE;
  *made = malloc(sizeof **made);
  **made = (Communicator){id, rank, size, card};
  int own = in_host(card);
  meet(*made, &own, cards, sizeof own);
  for (int other = 0; other < size; other++)
    if (other != rank && cards[other] == own) {
      refuse("ranks %d and %d of one communicator are on the same card", rank, other);
      return INVALID_USAGE;
    }
  return SUCCESS;
}

Result ncclCommInitRankConfig(Communicator **made, int size, Id id, int rank, void *config) {
  return ncclCommInitRank(made, size, id, rank);
}

// The ranks of one color get a communicator, in the order of their keys.
Result ncclCommSplit(Communicator *parent, int color, int key, Communicator **made, void *config) {
  struct { int color, key; } own = {color, key}, all[MOST_RANKS];
  meet(parent, &own, all, sizeof own);
  int rank = 0, size = 0;
  for (int other = 0; other < parent->size; other++) {
    if (all[other].color != color) continue;
    size++;
    rank += all[other].key < key || (all[other].key == key && other < parent->rank);
  }
  Id id = {0};
  sprintf(id.text, "%.100s-%d-%d", parent->id.text, parent->splits++, color);
  *made = NULL;
  return color < 0 ? SUCCESS : ncclCommInitRank(made, size, id, rank);
}

Result ncclCommFinalize(Communicator *communicator) {
  while (communicator && communicator->unfinished) usleep(1000);
  return SUCCESS;
}

// The communicator is never freed, since torch's watchdog may still ask for its state.
Result ncclCommDestroy(Communicator *communicator) { return ncclCommFinalize(communicator); }

Result ncclCommAbort(Communicator *communicator) {
  if (communicator) communicator->aborted = true;
  return SUCCESS;
}

Result ncclCommGetAsyncError(Communicator *communicator, Result *error) {
  *error = SUCCESS;
  return SUCCESS;
}

Result ncclCommCount(Communicator *communicator, int *size) {
  *size = communicator->size;
  return SUCCESS;
}

Result ncclCommUserRank(Communicator *communicator, int *rank) {
  *rank = communicator->rank;
  return SUCCESS;
}

/* Torch registers the memory of a CUDA graph's pool. That only speeds real transfers up. */
Result ncclCommRegister(Communicator *communicator, void *buffer, size_t size, void **handle) {
  *handle = buffer;
  return SUCCESS;
}

Result ncclCommDeregister(Communicator *communicator, void *handle) { return SUCCESS; }
