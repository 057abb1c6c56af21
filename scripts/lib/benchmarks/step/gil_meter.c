/* Preloaded into CPython, adds up the CPU time that threads spend holding the GIL.
 *
 * take_gil signals the GIL's `switch_cond` and drop_gil its `cond`. A process's first signal is the main thread
 * taking the GIL, which gives both addresses. Unlike sampling, this does not count time spent waiting for a core.
 * The total, in nanoseconds, is kept in the 8-byte file named by GIL_METER_FILE.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>

static int64_t thread_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

int pthread_cond_signal(pthread_cond_t *cond) {
    static int (*real)(pthread_cond_t *);
    static char *taken, *dropped;
    static int64_t *total, since;
    if (!real) {
        real = dlvsym(RTLD_NEXT, "pthread_cond_signal", "GLIBC_2.3.2");
        if (!real) real = dlsym(RTLD_NEXT, "pthread_cond_signal");
        total = mmap(NULL, 8, PROT_READ | PROT_WRITE, MAP_SHARED, open(getenv("GIL_METER_FILE"), O_RDWR), 0);
        if (total == MAP_FAILED) abort();
        taken = (char *)cond;
        dropped = taken - sizeof(pthread_mutex_t) - sizeof(pthread_cond_t);
    }
    /* The GIL's own mutex is held during both signals. */
    if ((char *)cond == taken) since = thread_ns();
    if ((char *)cond == dropped) *total += thread_ns() - since;
    return real(cond);
}
