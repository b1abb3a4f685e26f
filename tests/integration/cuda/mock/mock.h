// What runtime.c offers to nccl.c. Python calls the functions that begin with mock_, too.
#pragma once
#include <cuda_runtime_api.h>

// What mock_card_of returns for an address that is on no card.
enum { PINNED = -1, PAGEABLE = -2 };

// Returns the number of the card whose memory holds this address.
int mock_card_of(const void *address);

// Says why the mock refuses something, on standard error and in the file `refused`. A program may
// catch the error that follows, but a test still finds that file.
void mock_refuse(const char *reason);
void refuse(const char *format, ...) __attribute__((format(printf, 1, 2)));

// Makes a stream call run(argument) after all that it was given before. Returns at once.
void enqueue(int card, cudaStream_t stream, void (*run)(void *), void *argument);

// The folder in which the processes of a test meet.
const char *folder(void);

// Returns a card's number in the host, of which CUDA_VISIBLE_DEVICES shows a process only some.
int in_host(int card);

double now(void);
