/* The shim's side of agreed/unreplicated.c, for writes.c and lanes.c. */

static bool is_guarded_caller(void) { return in_application(); }

static bool find_status(int directory, const char *path, int flags, struct stat *status) {
    int saved = errno;
    long result = REAL(syscall)(SYS_newfstatat, directory, path, status, flags | AT_EMPTY_PATH);
    errno = saved;
    return !result;
}

#define READ_ONLY_FAILURE (errno = EROFS, -1)

#define AT_POSITION (-1)

/* A file that requests build piece by piece, as from the chunks of an upload, is no cache. Once it had been removed, the
 * next piece would begin a new file without an error. So a request's first write must be at the file's beginning. */
static bool refuses_piece(const char *path) {
    if (page->daemon || !is_cache(path) || could_be_log(path) || has_ending(path, ".out")) return false;
    return !has_path(path, page->cache_paths) && refuse_path(path);
}

/* SQLite notices that its file was removed. */
static bool is_sqlite_file(int fd, const char *path) {
    char magic[16];
    if (is_sqlite_log(path) || has_ending(path, "-journal")) return true;
    return pread(fd, magic, sizeof magic, 0) == sizeof magic && !memcmp(magic, "SQLite format 3", sizeof magic);
}

/* Call this before a write at the offset `at`. */
static bool refuses_write_at(int fd, off_t at) {
    struct stat status;
    char resolved[PATH_MAX];
    if (!find_watched_file(fd, "", 0, &status, resolved)) return false;
    if (!is_cache(resolved) || is_fixed(&status)) return is_unchangeable(resolved) && refuse_path(resolved);
    int flags = REAL(fcntl)(fd, F_GETFL);
    if ((flags & O_ACCMODE) == O_RDONLY || (flags & O_APPEND && is_named_like_log(resolved))) return false;
    if (at == AT_POSITION) at = flags & O_APPEND ? status.st_size : lseek(fd, 0, SEEK_CUR);
    if (at > 0 && !is_sqlite_file(fd, resolved) && refuses_piece(resolved)) return true;
    note_cache(resolved, false);
    return false;
}

/* A stream's writes cannot be seen, so its mode decides. */
static bool refuses_stream(const char *path, const char *mode) {
    struct stat status;
    char resolved[PATH_MAX];
    if (!path || !strpbrk(mode, "wa+")) return false;
    bool appends = *mode == 'a' && find_watched_file(AT_FDCWD, path, 0, &status, resolved);
    if (appends && status.st_size && refuses_piece(resolved)) return errno = EROFS, true;
    return refuses_open(AT_FDCWD, path, O_WRONLY | O_CREAT | O_TRUNC) && (errno = EROFS);
}

/* Finding a file's path for each of SQLite's writes would be slow. */
static bool refuses_write(int fd, const struct stat *status, off_t at) {
    static __thread struct { uint64_t generation, device, inode; } allowed[4];
    if (!guards_files()) return false;
    __typeof__(*allowed) own = {self.generation, status->st_dev, status->st_ino}, *known = &allowed[status->st_ino % 4];
    if (!memcmp(known, &own, sizeof own)) return false;
    return refuses_write_at(fd, at) || (*known = own, false);
}

/* ---- Mappings ---- */

#define SHARED_RANGES_MAX 64

/* Where the process has ever had a shared mapping of a file. A compiler calls mprotect() often, for other memory. */
static struct { uintptr_t start, end; } shared_ranges[SHARED_RANGES_MAX];
static uint32_t shared_range_count;

static void note_shared_range(uintptr_t start, size_t size) {
    for (uint32_t at = 0; at < shared_range_count && at < SHARED_RANGES_MAX; at++)
        if (shared_ranges[at].start <= start && start + size <= shared_ranges[at].end) return;
    if (shared_range_count > SHARED_RANGES_MAX) return;
    uint32_t at = count(&shared_range_count);
    if (at < SHARED_RANGES_MAX) shared_ranges[at].start = start, shared_ranges[at].end = start + size;
}

static bool may_be_shared(uintptr_t start, size_t size) {
    for (uint32_t at = 0; at < shared_range_count; at++)
        if (at == SHARED_RANGES_MAX || (shared_ranges[at].start < start + size && start < shared_ranges[at].end)) return true;
    return false;
}

/* A memory allocator calls this while it starts, and while it holds its locks. */
static long bare_call(long number, long a, long b, long c, long d, long e, long f) {
#ifdef __x86_64__
    register long fourth __asm__("r10") = d, fifth __asm__("r8") = e, sixth __asm__("r9") = f;
    __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(fourth), "r"(fifth), "r"(sixth) : "rcx", "r11", "memory");
    return number < 0 && number > -4096 ? (errno = -number, -1) : number;
#else
    return REAL(syscall)(number, a, b, c, d, e, f);
#endif
}

void *mremap(void *start, size_t size, size_t new_size, int flags, ...) {
    va_list list;
    va_start(list, flags);
    long result = bare_call(SYS_mremap, (long)start, size, new_size, flags, flags & MREMAP_FIXED ? va_arg(list, long) : 0, 0);
    va_end(list);
    if (result != -1 && may_be_shared((uintptr_t)start, size ?: 1)) note_shared_range(result, new_size);
    return (void *)result;
}

int mprotect(void *start, size_t size, int protection) {
    if (protection & PROT_WRITE && may_be_shared((uintptr_t)start, size)) {
        int maps = bare_call(SYS_openat, AT_FDCWD, (long)"/proc/thread-self/maps", O_RDONLY | O_CLOEXEC, 0, 0, 0);
        if (refuses_protection(maps, (uintptr_t)start, size)) return errno = EACCES, -1;
    }
    return bare_call(SYS_mprotect, (long)start, size, protection, 0, 0, 0);
}
