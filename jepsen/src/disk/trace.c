// An LD_PRELOAD library that traces a process's changes to its data directory.
//
// It writes each change, in order, to the pipe that is the process's standard input, and fails or
// delays calls as the control page specifies. It never alters the data. `events.rs` decodes the
// events, and `traced.rs` writes the control page.
//
// It makes system calls directly: the traced files need nothing that libc's wrappers add.

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum kind { OPENED = 1, CREATED_DIR, REMOVED, RENAMED, WRITTEN, SYNCED, LOST };

// The event header. The path (empty for a write or a file sync) and the data follow.
struct event {
    uint32_t kind;
    uint32_t path_bytes;
    uint64_t file;   // its inode
    uint64_t offset; // write: the offset; sync: the event count when it started
    uint64_t size;   // the file size afterwards
    uint64_t bytes;
};

struct control {
    uint64_t events;      // the event count, across all processes that used this page
    uint64_t sync_micros; // the extra delay of each sync
    uint64_t sync_fails;  // the Nth sync from now fails, once; 0 for none
    uint64_t write_fails; // the same for writes
    uint64_t error;       // the errno of that failure
    uint64_t condition;   // lasts until it is changed, also across processes
};

enum condition { WORKING, HUNG, FAILING };

// Higher descriptors are not traced; no node opens that many.
#define FILES 65536

static struct control *control;
static char root[PATH_MAX];
static size_t root_bytes;
static int trace = -1;
static unsigned char ours[FILES];
// Held across a change and its event, so that events are in the true order.
static pthread_mutex_t order = PTHREAD_MUTEX_INITIALIZER;

__attribute__((constructor)) static void begin(void) {
    const char *dir = getenv("DISK_ROOT"), *page = getenv("DISK_CONTROL");
    if (!dir || !page) return;
    int file = syscall(SYS_openat, AT_FDCWD, page, O_RDWR | O_CLOEXEC, 0);
    void *mapped = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    trace = fcntl(0, F_DUPFD_CLOEXEC, 3);
    int nothing = syscall(SYS_openat, AT_FDCWD, "/dev/null", O_RDONLY, 0);
    if (mapped == MAP_FAILED || trace < 0 || dup2(nothing, 0) < 0) {
        perror("cannot trace the data directory");
        _exit(2);
    }
    syscall(SYS_close, file);
    syscall(SYS_close, nothing);
    root_bytes = strlen(strncpy(root, dir, sizeof root - 1));
    control = mapped;
}

static uint64_t now(const uint64_t *word) { return __atomic_load_n(word, __ATOMIC_SEQ_CST); }

// Counts down to the call that fails.
static int fails(uint64_t *in) {
    uint64_t left = now(in);
    while (left && !__atomic_compare_exchange_n(in, &left, left - 1, 0, __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST)) {
    }
    if (left == 1) errno = now(&control->error);
    return left == 1;
}

static void send_all(const void *from, size_t bytes) {
    while (bytes > 0) {
        ssize_t sent = syscall(SYS_write, trace, from, bytes);
        if (sent < 0 && errno == EINTR) continue;
        // The harness has exited, so this process is about to be killed.
        if (sent < 0) return;
        from = (const char *)from + sent;
        bytes -= sent;
    }
}

static void emit(struct event event, const char *path, const struct iovec *parts) {
    int error = errno;
    event.path_bytes = path ? strlen(path) : 0;
    send_all(&event, sizeof event);
    send_all(path, event.path_bytes);
    for (size_t left = event.bytes; left > 0; parts++) {
        size_t bytes = parts->iov_len < left ? parts->iov_len : left;
        send_all(parts->iov_base, bytes);
        left -= bytes;
    }
    __atomic_add_fetch(&control->events, 1, __ATOMIC_SEQ_CST);
    errno = error;
}

// The path below the data directory, in `within`; NULL if it is elsewhere.
static const char *inside(int dir_path, const char *path, char within[PATH_MAX]) {
    if (!control) return NULL;
    char start[PATH_MAX] = "";
    if (path[0] != '/') {
        char link[64];
        snprintf(link, sizeof link, dir_path == AT_FDCWD ? "/proc/self/cwd" : "/proc/self/fd/%d", dir_path);
        ssize_t bytes = readlink(link, start, sizeof start - 2);
        if (bytes < 0) return NULL;
        strcpy(start + bytes, "/");
    }
    int bytes = snprintf(within, PATH_MAX, "%s%s", start, path);
    if (bytes >= PATH_MAX || strncmp(within, root, root_bytes) || (within[root_bytes] && within[root_bytes] != '/'))
        return NULL;
    return within + root_bytes + (within[root_bytes] == '/');
}

static int is_ours(int file, struct stat *info) {
    return file >= 0 && file < FILES && ours[file] && !fstat(file, info)
        && (S_ISREG(info->st_mode) || S_ISDIR(info->st_mode));
}

static int open_at(int dir_path, const char *path, int flags, mode_t mode) {
    char buffer[PATH_MAX];
    const char *within = inside(dir_path, path, buffer);
    if (within) pthread_mutex_lock(&order);
    int file = syscall(SYS_openat, dir_path, path, flags, mode);
    if (file >= 0 && file < FILES) ours[file] = within != NULL;
    struct stat info;
    if (within && file >= 0 && flags & (O_CREAT | O_TRUNC) && !fstat(file, &info))
        emit((struct event){.kind = OPENED, .file = info.st_ino, .size = info.st_size}, within, NULL);
    if (within) pthread_mutex_unlock(&order);
    return file;
}

#define OPEN(name, arguments, dir_path)                              \
    int name arguments {                                           \
        mode_t mode = 0;                                           \
        if (flags & (O_CREAT | O_TMPFILE)) {                       \
            va_list more;                                          \
            va_start(more, flags);                                 \
            mode = va_arg(more, mode_t);                           \
            va_end(more);                                          \
        }                                                          \
        return open_at(dir_path, path, flags, mode);                 \
    }
OPEN(open, (const char *path, int flags, ...), AT_FDCWD)
OPEN(open64, (const char *path, int flags, ...), AT_FDCWD)
OPEN(openat, (int dir_path, const char *path, int flags, ...), dir_path)
OPEN(openat64, (int dir_path, const char *path, int flags, ...), dir_path)

int close(int file) {
    if (file >= 0 && file < FILES) ours[file] = 0;
    return syscall(SYS_close, file);
}

// A negative `offset` means the current file position.
static ssize_t write_parts(int file, const struct iovec *parts, int count, off_t offset) {
    struct stat info;
    int traced = is_ours(file, &info);
    if (traced && fails(&control->write_fails)) return -1;
    if (traced) pthread_mutex_lock(&order);
    ssize_t done = offset < 0 ? syscall(SYS_writev, file, parts, count)
                              : syscall(SYS_pwritev, file, parts, count, offset, 0);
    if (traced && done > 0 && !fstat(file, &info)) {
        if (offset < 0) offset = lseek(file, 0, SEEK_CUR) - done;
        struct event event = {.kind = WRITTEN, .file = info.st_ino, .offset = offset, .size = info.st_size, .bytes = done};
        emit(event, NULL, parts);
    }
    if (traced) pthread_mutex_unlock(&order);
    return done;
}

ssize_t write(int file, const void *from, size_t bytes) {
    if (file < 0 || file >= FILES || !ours[file]) return syscall(SYS_write, file, from, bytes);
    return write_parts(file, &(struct iovec){(void *)from, bytes}, 1, -1);
}
ssize_t writev(int file, const struct iovec *parts, int count) { return write_parts(file, parts, count, -1); }
ssize_t pwrite(int file, const void *from, size_t bytes, off_t offset) {
    return write_parts(file, &(struct iovec){(void *)from, bytes}, 1, offset);
}
ssize_t pwrite64(int file, const void *from, size_t bytes, off_t offset) { return pwrite(file, from, bytes, offset); }
ssize_t pwritev(int file, const struct iovec *parts, int count, off_t offset) {
    return write_parts(file, parts, count, offset);
}
ssize_t pwritev64(int file, const struct iovec *parts, int count, off_t offset) {
    return write_parts(file, parts, count, offset);
}

int ftruncate(int file, off_t size) {
    struct stat info;
    int traced = is_ours(file, &info);
    if (traced) pthread_mutex_lock(&order);
    int result = syscall(SYS_ftruncate, file, size);
    if (traced && !result) emit((struct event){.kind = WRITTEN, .file = info.st_ino, .size = size}, NULL, NULL);
    if (traced) pthread_mutex_unlock(&order);
    return result;
}
int ftruncate64(int file, off_t size) { return ftruncate(file, size); }

static int sync_file(int file, long call) {
    struct stat info;
    if (!is_ours(file, &info)) return syscall(call, file);
    uint64_t before = now(&control->events);
    usleep(now(&control->sync_micros));
    while (now(&control->condition) == HUNG) usleep(50000);
    // As in Linux, pages that failed to write are marked clean, and no later sync retries them.
    int failed = fails(&control->sync_fails);
    if (now(&control->condition) == FAILING) {
        failed = 1;
        errno = EIO;
    }
    if (!failed && syscall(call, file)) return -1;
    if (!failed) fstat(file, &info);
    char buffer[PATH_MAX];
    const char *dir_path = S_ISDIR(info.st_mode) ? inside(file, ".", buffer) : NULL;
    pthread_mutex_lock(&order);
    struct event event = {.kind = failed ? LOST : SYNCED, .file = info.st_ino, .offset = before, .size = info.st_size};
    emit(event, dir_path, NULL);
    pthread_mutex_unlock(&order);
    return failed ? -1 : 0;
}
int fsync(int file) { return sync_file(file, SYS_fsync); }
int fdatasync(int file) { return sync_file(file, SYS_fdatasync); }

static int change_name(uint32_t kind, int dir_path, const char *path, long call, long argument) {
    char buffer[PATH_MAX];
    const char *within = inside(dir_path, path, buffer);
    if (within) pthread_mutex_lock(&order);
    int result = syscall(call, dir_path, path, argument);
    if (within && !result) emit((struct event){.kind = kind}, within, NULL);
    if (within) pthread_mutex_unlock(&order);
    return result;
}
int unlinkat(int dir_path, const char *path, int flags) { return change_name(REMOVED, dir_path, path, SYS_unlinkat, flags); }
int unlink(const char *path) { return unlinkat(AT_FDCWD, path, 0); }
int rmdir(const char *path) { return unlinkat(AT_FDCWD, path, AT_REMOVEDIR); }
int mkdirat(int dir_path, const char *path, mode_t mode) {
    return change_name(CREATED_DIR, dir_path, path, SYS_mkdirat, mode);
}
int mkdir(const char *path, mode_t mode) { return mkdirat(AT_FDCWD, path, mode); }

int rename(const char *from, const char *to) {
    char old[PATH_MAX], new[PATH_MAX];
    const char *before = inside(AT_FDCWD, from, old), *after = inside(AT_FDCWD, to, new);
    if (!before || !after) return syscall(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0);
    pthread_mutex_lock(&order);
    int result = syscall(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0);
    struct iovec name = {(void *)after, strlen(after)};
    if (!result) emit((struct event){.kind = RENAMED, .bytes = name.iov_len}, before, &name);
    pthread_mutex_unlock(&order);
    return result;
}
