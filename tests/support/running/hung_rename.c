/* Preloaded into a daemon: the rename that commits a slot waits while the FIFO named in HUNG_RENAME has no writer. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int rename(const char *from, const char *to) {
    if (strstr(to, "/slots/")) {
        int fifo = open(getenv("HUNG_RENAME"), O_RDONLY);
        if (fifo >= 0)
            close(fifo);
    }
    return ((int (*)(const char *, const char *))dlsym(RTLD_NEXT, "rename"))(from, to);
}
