// A library for LD_PRELOAD that makes sched_yield sleep.
//
// The idle threads of ultima_cluster yield in a loop, and no setting changes that. The file that
// $NAP_FILE names begins with the length of a nap in microseconds, as a native uint32_t, which
// another process may change at any time. With 0, a thread yields as usual.

#include <err.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static const volatile uint32_t *nap_us;

__attribute__((constructor)) static void map_nap_file(void) {
    const char *path = getenv("NAP_FILE");
    int file = path ? open(path, O_RDONLY) : -1;

    nap_us = mmap(NULL, sizeof *nap_us, PROT_READ, MAP_SHARED, file, 0);
    if (nap_us == MAP_FAILED) {
        err(1, "$NAP_FILE");
    }
    close(file);
}

int sched_yield(void) {
    uint32_t wanted_us = *nap_us;
    if (wanted_us == 0) {
        return syscall(SYS_sched_yield);
    }

    usleep(wanted_us);
    return 0;
}
