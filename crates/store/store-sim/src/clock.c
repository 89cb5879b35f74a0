// Stops the real clocks, so that a library that reads them cannot make two runs of a seed differ.
#include <time.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    (void)clock;
    *time = (struct timespec){.tv_sec = 1800000000};
    return 0;
}
