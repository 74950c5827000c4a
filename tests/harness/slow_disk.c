// Preloaded into a node, this delays its syncs. The file that SLOW_DISK names holds two numbers: the microseconds of each
// sync, and the bytes per second, or 0 for no limit, at which the thread's writes since its last sync reach the disk.
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// Threads take turns after this many bytes.
#define CHUNK (1L << 20)

static void scan(const char *path, const char *format, long *first, long *second) {
    FILE *file = fopen(path, "re");
    if (!file) return;
    if (fscanf(file, format, first, second) != 2) abort();
    fclose(file);
}

// Occupies the disk for some microseconds, after the transfers that are already queued.
static void transfer(long duration) {
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    static long busy_until;
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    long now = time.tv_sec * 1000000 + time.tv_nsec / 1000;

    pthread_mutex_lock(&lock);
    long end = busy_until = (busy_until > now ? busy_until : now) + duration;
    pthread_mutex_unlock(&lock);
    usleep(end - now);
}

static int delayed(long call, int descriptor) {
    static __thread long synced;
    long latency = 0, rate = 0, read = 0, written = synced;
    scan(getenv("SLOW_DISK"), "%ld %ld", &latency, &rate);
    scan("/proc/thread-self/io", "rchar: %ld wchar: %ld", &read, &written);

    for (long left = written - synced; rate && left > 0; left -= CHUNK) {
        transfer((left < CHUNK ? left : CHUNK) * 1000000 / rate);
    }
    synced = written;
    if (latency) usleep(latency);
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return delayed(SYS_fsync, descriptor); }
int fdatasync(int descriptor) { return delayed(SYS_fdatasync, descriptor); }
