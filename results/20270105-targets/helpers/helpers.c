// Preloaded into quorate, to try two designs without a new build.
//   IDLE_HELPERS=1   all threads but the event loop get the policy SCHED_IDLE
//   SMALL_PAGES=1    the process takes no huge pages
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>

__attribute__((constructor)) static void start(void) {
    if (getenv("SMALL_PAGES")) prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0);
}

// Each thread calls this function when it starts.
int pthread_setname_np(pthread_t thread, const char *name) {
    if (getenv("IDLE_HELPERS")) sched_setscheduler(0, strcmp(name, "node") ? SCHED_IDLE : SCHED_OTHER, &(struct sched_param){0});

    int (*original)(pthread_t, const char *) = dlsym(RTLD_NEXT, "pthread_setname_np");
    return original(thread, name);
}
