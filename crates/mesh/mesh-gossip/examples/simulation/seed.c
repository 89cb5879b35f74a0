// Replaces getrandom(2) with a generator seeded by SIMULATION_SEED.
//
// Chitchat chooses its partners with the thread's generator and from hash sets, and tokio's select!
// is random too. None of them takes a seed, but all get theirs from getrandom.

#include <stdint.h>
#include <stdlib.h>
#include <sys/types.h>

ssize_t getrandom(void *buffer, size_t length, unsigned int flags) {
    // One generator for each thread, so that a background thread cannot change what another draws.
    static _Thread_local uint64_t state;
    (void)flags;
    if (state == 0) {
        const char *seed = getenv("SIMULATION_SEED");
        state = 2 * (seed ? strtoull(seed, NULL, 10) : 1) + 1;
    }
    for (size_t i = 0; i < length; i++) {
        // The multiplier and increment of Knuth's MMIX generator.
        state = state * 6364136223846793005u + 1442695040888963407u;
        ((unsigned char *)buffer)[i] = state >> 56;
    }
    return (ssize_t)length;
}
