/* Writes to files. A file gets the agreed time after every write, which needs no table of descriptors that `dup` or
 * `exec` could defeat. After a write through a memory mapping, the adapter sets the time.
 */

/* Setting only the modification time raises the same inotify event as a write, so the kernel merges the two. */
#define AGREED_TIMES ((struct timespec[2]){{0, UTIME_OMIT}, file_time()})

static void stamp(int fd) {
    if (fd < 0) return;
    note_write(fd);
    if (!in_application()) return;
    int saved = errno;
    if (REAL(futimens)(fd, AGREED_TIMES) && errno == EPERM) note_foreign_file(fd, "", AT_EMPTY_PATH);
    errno = saved;
}

/* Call this instead after the file was created or emptied. A birth would change the inode number of an older file. */
static void stamp_opened(int fd, bool is_new) {
    struct timespec times[2];
    int saved = errno;
    if (is_new && in_application()) choose_first_times(times), REAL(futimens)(fd, times);
    errno = saved;
    stamp(fd);
}

/* The body of a function that changes the file `fd` at the offset `at` if its result satisfies `changed`. */
#define STAMPED(call, at, changed) { \
    if (refuses_write_at(fd, at)) return READ_ONLY_FAILURE; \
    note_write(fd); \
    ssize_t result = checked(call); \
    if (result changed) stamp(fd); \
    return result; }

/* The log of writes to large files. stores/files/written.py has the safety argument. Leaving a write out is always safe.
 * An entry promises that the file was stamped before, and that there were exactly three calls with events: the
 * write, one that has set both times of the file, and one that has touched the page's file. */

#define LOGGED_BYTES_MIN (64 << 10)
#define CHECK_FACTOR 0x9e3779b97f4a7c15u

struct begun_write { bool is_logged, is_at_position; uint64_t number; off_t start; struct stat file; };

/* Returns false if the write is refused. */
static bool begin_write(struct begun_write *begun, int fd, off_t at) {
    int saved = errno;
    struct stat *file = &begun->file;
    note_write(fd);
    bool is_file = in_application() && !REAL(syscall)(SYS_fstat, fd, file) && S_ISREG(file->st_mode);
    if (is_file && refuses_write(fd, file, at)) return false;
    begun->is_logged = is_file && file->st_size >= LOGGED_BYTES_MIN && is_stamped(file);
    if (begun->is_logged) {
        begun->number = __atomic_fetch_add(&page->write_count, 1, __ATOMIC_SEQ_CST);
        begun->is_at_position = at == AT_POSITION;
        begun->start = begun->is_at_position ? lseek(fd, 0, SEEK_CUR) : at;
    }
    errno = saved;
    return true;
}

/* Appended bytes need no range. Otherwise, another user of the descriptor may have moved its position. */
static bool is_range_certain(const struct begun_write *begun, int fd, off_t end) {
    if (!begun->is_at_position || lseek(fd, 0, SEEK_CUR) == end) return begun->start >= 0;
    int flags = REAL(fcntl)(fd, F_GETFL);
    return begun->start >= 0 && flags >= 0 && flags & O_APPEND;
}

/* Stamps the file, and logs that `size` bytes may have changed. The check makes a torn or an outdated entry invalid. */
static void end_write(const struct begun_write *begun, int fd, off_t size) {
    int saved = errno;
    if (begun->is_logged && is_range_certain(begun, fd, begun->start + size) && in_application() &&
        !REAL(futimens)(fd, (struct timespec[2]){begun->file.st_atim, file_time()}) &&
        !REAL(utimensat)(AT_FDCWD, strchr(settings[1], '=') + 1, NULL, 0)) {
        uint64_t fields[] = {begun->file.st_dev, begun->file.st_ino, begun->start, begun->start + size}, check = begun->number;
        for (int index = 0; index < 4; index++) check = check * CHECK_FACTOR + fields[index];
        page->writes[begun->number % LOGGED_WRITES_MAX] = (struct logged_write){fields[0], fields[1], fields[2], fields[3], check};
        note_write(fd);
    } else stamp(fd);
    errno = saved;
}

/* Like STAMPED, for a function that returns how many bytes it has written at the offset `at`. */
#define LOGGED(call, at) { \
    struct begun_write begun; \
    if (!begin_write(&begun, fd, at)) return READ_ONLY_FAILURE; \
    ssize_t result = checked(call); \
    if (result > 0) end_write(&begun, fd, result); \
    return result; }

/* The supervisor need not see a message to a client, unless the call may block. It does not stop pwritev2(2). */
static bool may_send_unseen(int fd) {
    int saved = errno;
    bool is_harmless = is_daemon() && page->client_port && leads_to_client(fd) && REAL(fcntl)(fd, F_GETFL) & O_NONBLOCK;
    errno = saved;
    return is_harmless && ++process.client_send_count % SENDS_PER_POINT;
}

static ssize_t send_unseen(int fd, const struct iovec *parts, int size) {
    return REAL(syscall)(SYS_pwritev2, fd, parts, size, -1L, 0L, 0);
}

ssize_t write(int fd, const void *data, size_t size) {
    if (may_send_unseen(fd)) return send_unseen(fd, &(struct iovec){(void *)data, size}, 1);
    LOGGED(REAL(write)(fd, data, size), AT_POSITION)
}
ssize_t writev(int fd, const struct iovec *parts, int size) {
    if (may_send_unseen(fd)) return send_unseen(fd, parts, size);
    LOGGED(REAL(writev)(fd, parts, size), AT_POSITION)
}
ssize_t pwrite(int fd, const void *data, size_t size, off_t at) LOGGED(REAL(pwrite)(fd, data, size, at), at)
ssize_t pwritev(int fd, const struct iovec *parts, int size, off_t at) LOGGED(REAL(pwritev)(fd, parts, size, at), at)
ssize_t pwritev2(int fd, const struct iovec *parts, int size, off_t at, int flags)
    LOGGED(REAL(pwritev2)(fd, parts, size, at, flags), at)

/* SQLite calls this in each checkpoint. Everything beyond `size` may change, since the file may grow again. */
int ftruncate(int fd, off_t size) {
    struct begun_write begun;
    if (!begin_write(&begun, fd, size)) return READ_ONLY_FAILURE;
    int result = checked(REAL(ftruncate)(fd, size));
    if (!result) end_write(&begun, fd, INT64_MAX - size);
    return result;
}

ssize_t sendfile(int fd, int from, off_t *at, size_t size) STAMPED(REAL(sendfile)(fd, from, at, size), AT_POSITION, > 0)
ssize_t copy_file_range(int from, off64_t *from_at, int fd, off64_t *at, size_t size, unsigned flags)
    STAMPED(REAL(copy_file_range)(from, from_at, fd, at, size, flags), at ? *at : AT_POSITION, > 0)
ssize_t splice(int from, off64_t *from_at, int fd, off64_t *at, size_t size, unsigned flags)
    STAMPED(REAL(splice)(from, from_at, fd, at, size, flags), at ? *at : AT_POSITION, > 0)
int fallocate(int fd, int mode, off_t at, off_t size) STAMPED(REAL(fallocate)(fd, mode, at, size), at, == 0)
static int allocate(int fd, off_t at, off_t size) STAMPED(REAL(posix_fallocate)(fd, at, size), at, == 0)
int posix_fallocate(int fd, off_t at, off_t size) {
    int error = allocate(fd, at, size);
    return error < 0 ? errno : error;
}
ALIAS(pwrite64, pwrite) ALIAS(pwritev64, pwritev) ALIAS(sendfile64, sendfile) ALIAS(ftruncate64, ftruncate)
ALIAS(fallocate64, fallocate) ALIAS(posix_fallocate64, posix_fallocate) ALIAS(pwritev64v2, pwritev2)

int truncate(const char *path, off_t size) {
    if (refuses_change(AT_FDCWD, path, 0)) return READ_ONLY_FAILURE;
    int result = checked(REAL(truncate)(path, size));
    if (!result && in_application() && REAL(utimensat)(AT_FDCWD, path, AGREED_TIMES, 0) && errno == EPERM)
        note_foreign_file(AT_FDCWD, path, 0);
    return result;
}
ALIAS(truncate64, truncate)

/* A memory allocator calls this while it starts, when dlsym() must not call that allocator. */
void *mmap(void *at, size_t size, int protection, int flags, int fd, off_t offset) {
    bool is_shared = flags & MAP_SHARED && !(flags & MAP_ANONYMOUS) && is_application(), writes = protection & PROT_WRITE;
    if (is_shared && writes && refuses_change(fd, "", 0)) return errno = EACCES, MAP_FAILED;
    long result = bare_call(SYS_mmap, place_for_mapping(at, size, protection, flags), size, protection, flags, fd, offset);
    if (result == -1 || !is_shared) return (void *)result;
    note_shared_range(result, size);
    if (writes) {
        char path[PATH_MAX];
        bool is_known = path_of(fd, path);
        if (is_known) note_other_mapping(fd, path);
        note_mapping(is_known ? path : NULL);
    }
    return (void *)result;
}
ALIAS(mmap64, mmap)

static bool is_missing(int directory, const char *path) {
    int saved = errno;
    bool missing = faccessat(directory, path, F_OK, 0) != 0;
    errno = saved;
    return missing;
}

static int open_stamped(int directory, const char *path, int flags, mode_t mode) {
    if (refuses_open(directory, path, flags)) return READ_ONLY_FAILURE;
    bool is_new = is_application() && flags & O_CREAT && is_missing(directory, path);
    bool changes = is_new || (is_application() && flags & O_TRUNC);
    int fd = REAL(openat)(directory, path, flags, mode);
    if (fd < 0 && errno == EROFS && is_restricted() && (flags & (O_ACCMODE | O_TRUNC)) == O_RDWR)
        fd = open_sqlite_for_reading(directory, path, flags);
    if (changes && fd >= 0) stamp_opened(fd, is_new), note_new_name(fd, "", flags & O_APPEND);
    return checked(fd);
}

#define MODE_ARGUMENT ({ \
    va_list list; \
    va_start(list, flags); \
    mode_t mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(list, mode_t) : 0; \
    va_end(list); \
    mode; })

int open(const char *path, int flags, ...) { return open_stamped(AT_FDCWD, path, flags, MODE_ARGUMENT); }
int openat(int directory, const char *path, int flags, ...) { return open_stamped(directory, path, flags, MODE_ARGUMENT); }
int creat(const char *path, mode_t mode) { return open_stamped(AT_FDCWD, path, O_CREAT | O_WRONLY | O_TRUNC, mode); }
ALIAS(open64, open) ALIAS(openat64, openat) ALIAS(creat64, creat)

/* The C library's streams make their system calls without passing through the functions above. */
static FILE *checked_stream(FILE *file) { return checked(file ? 0 : -1), file; }

FILE *freopen(const char *path, const char *mode, FILE *file) {
    file = refuses_stream(path, mode) ? NULL : checked_stream(REAL(freopen)(path, mode, file));
    if (file && path && mode[0] != 'r' && is_application()) note_new_file(fileno(file), "", mode[0] == 'a');
    return file;
}
ALIAS(freopen64, freopen)

FILE *fopen(const char *path, const char *mode) {
    if (!is_application() && !in_request()) return checked_stream(REAL(fopen)(path, mode));
    if (refuses_stream(path, mode)) return NULL;
    bool is_new = mode[0] != 'r' && is_missing(AT_FDCWD, path), changes = is_new || mode[0] == 'w';
    FILE *file = checked_stream(REAL(fopen)(path, mode));
    if (file && changes) stamp_opened(fileno(file), is_new), note_new_name(fileno(file), "", mode[0] == 'a');
    if (!file || mode[0] != 'r' || !in_request() || !is_random_device(fileno(file))) return file;
    REAL(fclose)(file);
    return fopencookie(NULL, "r", (cookie_io_functions_t){.read = read_random_stream});
}
ALIAS(fopen64, fopen)

/* glibc allocates a stream's buffer on first use, so a stream without one has not been written to. */
static bool was_written(FILE *file) { return file && is_application() && __fwriting(file) && __fbufsize(file); }

int fflush(FILE *file) {
    bool changes = was_written(file);
    if (changes && __fpending(file) && refuses_write_at(fileno(file), AT_POSITION)) return __fpurge(file), READ_ONLY_FAILURE;
    int result = REAL(fflush)(file);
    if (changes) stamp(fileno(file));
    return result;
}

int fclose(FILE *file) {
    int flushed = was_written(file) ? fflush(file) : 0;
    return REAL(fclose)(file) | flushed;
}

__attribute__((destructor)) static void stamp_output(void) {
    if (was_written(stdout)) fflush(stdout);
}

/* Returns `times` with "now" replaced by the agreed time, in whole microseconds, and with the file's mark. */
static const struct timespec *agreed_times(int directory, const char *path, int flags, const struct timespec *times, struct timespec result[2]) {
    struct stat real;
    if (!in_application() || REAL(syscall)(SYS_newfstatat, directory, path, &real, flags)) return times;
    for (int index = 0; index < 2; index++) {
        result[index] = !times || times[index].tv_nsec == UTIME_NOW ? file_time() : times[index];
        if (result[index].tv_nsec != UTIME_OMIT) result[index].tv_nsec -= result[index].tv_nsec % 1000;
    }
    return keep_mark(&real, result), result;
}

/* Only a file's owner may set an explicit time, but any writer may set "now", so retry with the original times. */
int utimensat(int directory, const char *path, const struct timespec times[2], int flags) {
    struct timespec agreed[2];
    int result = REAL(utimensat)(directory, path, agreed_times(directory, path, flags, times, agreed), flags);
    if (!result || errno != EPERM) return checked(result);
    result = REAL(utimensat)(directory, path, times, flags);
    if (!result && in_application()) note_foreign_file(directory, path, flags);
    return result;
}
int futimens(int fd, const struct timespec times[2]) {
    struct timespec agreed[2];
    int result = REAL(futimens)(fd, agreed_times(fd, "", AT_EMPTY_PATH, times, agreed));
    if (!result || errno != EPERM) return checked(result);
    result = REAL(futimens)(fd, times);
    if (!result && in_application()) note_foreign_file(fd, "", AT_EMPTY_PATH);
    return result;
}
/* Up to version 20, gunicorn's worker shows that it lives by the change time of a deleted file. A process under a
 * supervisor sees the modification time in its place. */
int fchmod(int fd, mode_t mode) {
    struct stat status;
    int result = checked(REAL(fchmod)(fd, mode));
    if (!result && is_daemon() && !bare_call(SYS_fstat, fd, (long)&status, 0, 0, 0, 0) && !status.st_nlink)
        REAL(futimens)(fd, (struct timespec[]){{0, UTIME_OMIT}, from_us(page->time_us)});
    return result;
}
int utime(const char *path, const struct utimbuf *times) {
    return utimensat(AT_FDCWD, path, times ? (struct timespec[]){{times->actime}, {times->modtime}} : NULL, 0);
}
#define EXACT(times) \
    (times ? (struct timespec[]){{times[0].tv_sec, times[0].tv_usec * 1000}, {times[1].tv_sec, times[1].tv_usec * 1000}} : NULL)
int utimes(const char *path, const struct timeval times[2]) { return utimensat(AT_FDCWD, path, EXACT(times), 0); }
int lutimes(const char *path, const struct timeval times[2]) { return utimensat(AT_FDCWD, path, EXACT(times), AT_SYMLINK_NOFOLLOW); }
int futimes(int fd, const struct timeval times[2]) { return futimens(fd, EXACT(times)); }

/* ---- Temporary names ---- */

#define NAME_ATTEMPTS 1000

static void draw_name(char *template, int suffix_size) {
    static const char letters[] = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";
    uint8_t bytes[6];
    draw_from(NAME_STREAM, bytes, sizeof bytes);
    char *name = template + strlen(template) - suffix_size - 6;
    for (int index = 0; index < 6; index++) name[index] = letters[bytes[index] % 62];
}

static bool needs_name(const char *template, int suffix_size) {
    long start = (long)strlen(template) - suffix_size - 6;
    return in_application() && suffix_size >= 0 && start >= 0 && !strncmp(template + start, "XXXXXX", 6);
}

int mkostemps(char *template, int suffix_size, int flags) {
    if (!needs_name(template, suffix_size)) return REAL(mkostemps)(template, suffix_size, flags);
    for (int attempt = 0; attempt < NAME_ATTEMPTS; attempt++) {
        draw_name(template, suffix_size);
        int fd = open_stamped(AT_FDCWD, template, (flags & ~O_ACCMODE) | O_RDWR | O_CREAT | O_EXCL, 0600);
        if (fd >= 0 || errno != EEXIST) return fd;
    }
    return -1;
}
int mkstemp(char *template) { return mkostemps(template, 0, 0); }
int mkostemp(char *template, int flags) { return mkostemps(template, 0, flags); }
int mkstemps(char *template, int suffix_size) { return mkostemps(template, suffix_size, 0); }
ALIAS(mkstemp64, mkstemp) ALIAS(mkostemp64, mkostemp) ALIAS(mkstemps64, mkstemps) ALIAS(mkostemps64, mkostemps)

char *mkdtemp(char *template) {
    if (!needs_name(template, 0)) return REAL(mkdtemp)(template);
    for (int attempt = 0; attempt < NAME_ATTEMPTS; attempt++) {
        draw_name(template, 0);
        if (!mkdir(template, 0700)) return template;
        if (errno != EEXIST) break;
    }
    return NULL;
}
