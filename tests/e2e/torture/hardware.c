/* The disk, the wall clock and the name server of one process, by LD_PRELOAD. See hardware.py.
 *
 * Each change to a file in TORTURE_DATA is made, and then appended to TORTURE_TRACE. A sync is only noted
 * there: disk.py decides what a power loss leaves. TORTURE_CONTROLS is shared memory with the faults.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <netdb.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define HANG_POLL_US 10000
#define REAL(function) \
    ({ static __typeof__(function) *real; real ? real : (real = dlsym(RTLD_NEXT, #function)); })

enum kind { CREATE, WRITE, TRUNCATE, SYNC, SYNC_LAST_WRITE, RENAME, UNLINK }; /* Kind in trace.py */

static volatile struct { /* Controls in hardware.py */
    int64_t sync_delay_us, sync_hangs, sync_lies, sync_errno, write_errno, free_bytes, syncs_to_live, clock_offset_s;
    int64_t is_exhausted, lookup_delay_us, lookup_fails, is_untraced;
} no_faults, *controls = &no_faults;

static const char *directory;
static int trace;
static pthread_mutex_t order = PTHREAD_MUTEX_INITIALIZER; /* keeps changes and their records in one order */

__attribute__((constructor)) static void begin(void) {
    int shared = REAL(open)(getenv("TORTURE_CONTROLS"), O_RDWR);
    controls = mmap(NULL, sizeof *controls, PROT_READ | PROT_WRITE, MAP_SHARED, shared, 0);
    trace = REAL(open)(getenv("TORTURE_TRACE"), O_WRONLY | O_APPEND | O_CLOEXEC);
    if (controls == MAP_FAILED || trace < 0) abort();
    close(shared);
    directory = getenv("TORTURE_DATA");
}

static const char *name_of(int descriptor);

/* The name within the directory, "" for the directory itself, NULL for any other path. */
static const char *name_in(const char *path) {
    int descriptor, length = 0; /* a node also reaches its files through the directory that it holds open */
    if (sscanf(path, "/proc/self/fd/%d%n", &descriptor, &length) == 1 && length) {
        const char *parent = name_of(descriptor);
        return parent && !*parent ? path + length + (path[length] == '/') : NULL;
    }
    if (!directory || strncmp(path, directory, strlen(directory))) return NULL;
    path += strlen(directory);
    return *path == '/' ? path + 1 : *path ? NULL : path;
}

/* The same for an open file; valid until this thread's next call. */
static const char *name_of(int descriptor) {
    static __thread char path[PATH_MAX];
    char link[32];
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    ssize_t length = readlink(link, path, sizeof path - 1);
    if (length < 0) return NULL;
    path[length] = 0;
    return name_in(path);
}

static void note(enum kind kind, const char *name, int64_t offset, const void *data, size_t size) {
    if (controls->is_untraced) return;
    int64_t head[] = {kind, offset, strlen(name), size};
    struct iovec parts[] = {{head, sizeof head}, {(void *)name, strlen(name)}, {(void *)data, size}};
    if (REAL(writev)(trace, parts, 3) != (ssize_t)(sizeof head + strlen(name) + size)) abort();
}

/* Makes a call, and notes it if it concerns the directory and succeeds. */
#define NOTED(call, kind, name, ...) ({ \
    const char *noted = name; \
    if (noted) pthread_mutex_lock(&order); \
    ssize_t result = call; \
    if (noted && result >= 0) note(kind, noted, __VA_ARGS__); \
    if (noted) pthread_mutex_unlock(&order); \
    result; })

static int fails(int number) {
    if (number) errno = number;
    return number;
}

static int synced(enum kind kind, const char *name) {
    if (controls->syncs_to_live && !__sync_sub_and_fetch(&controls->syncs_to_live, 1)) raise(SIGKILL);
    usleep(controls->sync_delay_us);
    while (controls->sync_hangs) usleep(HANG_POLL_US);
    if (fails(controls->sync_errno)) return -1;
    return controls->sync_lies ? 0 : NOTED(0, kind, name, 0, NULL, 0);
}

int fsync(int descriptor) {
    const char *name = name_of(descriptor);
    return name ? synced(SYNC, name) : REAL(fsync)(descriptor);
}

/* True for a write to blocks that the journal has preallocated. */
static int is_in_journal(int descriptor, const char *name, off_t end) {
    struct stat found;
    return !strcmp(name, "log.journal") && !fstat(descriptor, &found) && end <= found.st_size;
}

ssize_t pwrite(int descriptor, const void *data, size_t size, off_t offset) {
    const char *name = name_of(descriptor);
    /* LMDB's meta pages, which it writes with O_DSYNC, have their blocks already. */
    if (name && (controls->write_errno || controls->is_exhausted) && !(fcntl(descriptor, F_GETFL) & O_DSYNC)) {
        if (fails(controls->write_errno)) return -1;
        if (!is_in_journal(descriptor, name, offset + size) && fails(ENOSPC)) return -1;
    }
    ssize_t written = NOTED(REAL(pwrite)(descriptor, data, size, offset), WRITE, name, offset, data, result);
    if (name && written > 0 && fcntl(descriptor, F_GETFL) & O_DSYNC && synced(SYNC_LAST_WRITE, name)) return -1;
    return written;
}

ssize_t write(int descriptor, const void *data, size_t size) {
    if (!name_of(descriptor)) return REAL(write)(descriptor, data, size);
    int from = fcntl(descriptor, F_GETFL) & O_APPEND ? SEEK_END : SEEK_CUR;
    ssize_t written = pwrite(descriptor, data, size, lseek(descriptor, 0, from));
    if (written > 0) lseek(descriptor, written, SEEK_CUR);
    return written;
}

ssize_t writev(int descriptor, const struct iovec *parts, int count) {
    if (!name_of(descriptor)) return REAL(writev)(descriptor, parts, count);
    ssize_t total = 0;
    for (int i = 0; i < count; i++) {
        ssize_t written = write(descriptor, parts[i].iov_base, parts[i].iov_len);
        if (written < 0) return total ? total : -1;
        total += written;
        if ((size_t)written < parts[i].iov_len) break;
    }
    return total;
}

int open(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    int opened = NOTED(REAL(open)(path, flags, mode), CREATE, flags & O_CREAT ? name_in(path) : NULL, 0, NULL, 0);
    return flags & O_TRUNC ? NOTED(opened, TRUNCATE, name_in(path), 0, NULL, 0) : opened;
}

int ftruncate(int descriptor, off_t size) {
    return NOTED(REAL(ftruncate)(descriptor, size), TRUNCATE, name_of(descriptor), size, NULL, 0);
}

int rename(const char *from, const char *to) {
    const char *target = name_in(to);
    return NOTED(REAL(rename)(from, to), RENAME, target ? name_in(from) : NULL, 0, target, strlen(target));
}

int unlink(const char *path) { return NOTED(REAL(unlink)(path), UNLINK, name_in(path), 0, NULL, 0); }

int statvfs64(const char *path, struct statvfs64 *found) {
    int result = REAL(statvfs64)(path, found);
    int64_t free_bytes = controls->free_bytes;
    if (!result && free_bytes && name_in(path)) found->f_bfree = found->f_bavail = free_bytes / found->f_frsize;
    return result;
}

/* n1.torture.test is 10.77.0.1, as in netns.py. */
int getaddrinfo(const char *name, const char *port, const struct addrinfo *hints, struct addrinfo **found) {
    char address[32];
    int number, length = 0;
    if (name && !(hints && hints->ai_flags & AI_NUMERICHOST) && sscanf(name, "n%d.torture.test%n", &number, &length) == 1 && length) {
        usleep(controls->lookup_delay_us);
        if (controls->lookup_fails) return EAI_AGAIN;
        snprintf(address, sizeof address, "10.77.0.%d", number);
        name = address;
    }
    return REAL(getaddrinfo)(name, port, hints, found);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = REAL(clock_gettime)(clock, now);
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) now->tv_sec += controls->clock_offset_s;
    return result;
}

int gettimeofday(struct timeval *now, void *zone) {
    int result = REAL(gettimeofday)(now, zone);
    now->tv_sec += controls->clock_offset_s;
    return result;
}

time_t time(time_t *copy) {
    time_t now = REAL(time)(NULL) + controls->clock_offset_s;
    return copy ? (*copy = now) : now;
}

int fdatasync(int) __attribute__((alias("fsync")));
int ftruncate64(int, off64_t) __attribute__((alias("ftruncate")));
int open64(const char *, int, ...) __attribute__((alias("open")));
ssize_t pwrite64(int, const void *, size_t, off64_t) __attribute__((alias("pwrite")));
