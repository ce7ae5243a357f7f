/* The shim's side of agreed/unreplicated.c, for writes.c and lanes.c. */

static bool is_guarded_caller(void) { return in_application(); }

static bool find_status(int directory, const char *path, int flags, struct stat *status) {
    int saved = errno;
    long result = REAL(syscall)(SYS_newfstatat, directory, path, status, flags | AT_EMPTY_PATH);
    errno = saved;
    return !result;
}

#define READ_ONLY_FAILURE (errno = EROFS, -1)

static bool refuses_stream(const char *path, const char *mode) {
    int flags = O_WRONLY | O_CREAT | (*mode == 'a' && !strchr(mode, '+') ? O_APPEND : 0);
    return path && strpbrk(mode, "wa+") && refuses_open(AT_FDCWD, path, flags) && (errno = EROFS);
}

/* Finding a file's path for each of SQLite's writes would be slow. */
static bool refuses_write(int fd, const struct stat *status) {
    static __thread struct { uint64_t generation, device, inode; } allowed[4];
    if (!guards_files()) return false;
    __typeof__(*allowed) own = {self.generation, status->st_dev, status->st_ino}, *known = &allowed[status->st_ino % 4];
    if (!memcmp(known, &own, sizeof own)) return false;
    return refuses_change(fd, "", 0) || (*known = own, false);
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
