// slow_syncs MICROSECONDS COMMAND..: runs the command, and delays each of its syncs.
//
// A seccomp filter passes fsync and fdatasync to a second process, which sleeps and then lets the
// call continue. Other system calls cost nothing more. A preloaded library would miss the syncs of
// Go programs, and strace stops threads at other calls too. Needs Linux 5.19 and root.
//
// SIGUSR1 to the second process turns pauses on or off: no sync then ends in the first 200 ms of any
// second.

#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// The number of syncs that can be delayed at the same time.
enum { THREADS = 4 };
// A disk does not wait for a processor, so the delaying threads run before the command.
enum { NICENESS = -15 };
enum { PAUSE_US = 200000 };

static volatile sig_atomic_t pauses;
static int listener;
static useconds_t delay_us;

// Installs the filter. Returns the file descriptor that receives the syncs.
static int divert_syncs(void) {
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {.len = sizeof rules / sizeof *rules, .filter = rules};

    // Without the second flag, a signal would start the delay again.
    unsigned flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    return syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter);
}

static void toggle_pauses(int number) {
    (void)number;
    pauses = !pauses;
}

static void await_end_of_pause(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    long elapsed_us = now.tv_nsec / 1000;
    if (elapsed_us < PAUSE_US) usleep(PAUSE_US - elapsed_us);
}

static void *delay_syncs(void *unused) {
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) != 0) {
            // ENOENT: a signal has interrupted the call, which is made again.
            if (errno == ENOENT || errno == EINTR) continue;
            return unused;
        }

        usleep(delay_us);
        if (pauses) await_end_of_pause();
        struct seccomp_notif_resp answer = {.id = call.id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &answer);
    }
}

int main(int count, char **words) {
    if (count < 3) errx(2, "usage: slow_syncs MICROSECONDS COMMAND..");
    delay_us = atoi(words[1]);

    listener = divert_syncs();
    if (listener < 0) err(1, "cannot install the seccomp filter");

    pid_t child = fork();
    if (child < 0) err(1, "cannot fork");
    if (child > 0) {
        execvp(words[2], words + 2);
        err(1, "cannot run %s", words[2]);
    }

    prctl(PR_SET_PDEATHSIG, SIGKILL);
    signal(SIGUSR1, toggle_pauses);
    close(STDOUT_FILENO);
    setpriority(PRIO_PROCESS, 0, NICENESS);
    for (int started = 1; started < THREADS; started++) {
        pthread_t thread;
        pthread_create(&thread, NULL, delay_syncs, NULL);
    }
    delay_syncs(NULL);
}
