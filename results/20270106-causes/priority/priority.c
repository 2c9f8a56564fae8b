// Preloaded into quorate, to change how the kernel schedules its event loop. The loop's io_uring workers inherit that.
//   LOOP=realtime      the policy SCHED_FIFO
//   LOOP=short-slice   a time slice of 100 us, with which a waking thread preempts others sooner
#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/sched.h>
#include <linux/sched/types.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

// Each thread calls this function when it starts.
int pthread_setname_np(unsigned long thread, const char *name) {
    struct sched_attr attr = {.size = sizeof attr};
    if (!strcmp(name, "node") && !strcmp(getenv("LOOP"), "realtime")) attr.sched_policy = SCHED_FIFO, attr.sched_priority = 1;
    else if (!strcmp(name, "node")) attr.sched_runtime = 100000;
    if (syscall(SYS_sched_setattr, 0, &attr, 0)) abort();

    int (*original)(unsigned long, const char *) = dlsym(RTLD_NEXT, "pthread_setname_np");
    return original(thread, name);
}
