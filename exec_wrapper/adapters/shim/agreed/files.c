/* The status of files and file systems.
 *
 * Replicas agree on a file's path, type, mode, owner, size, and times of modification and birth. The rest is derived.
 * The inode number is a hash of the birth and of the path without symbolic links. It applies between requests too,
 * because programs compare it with an earlier value: SQLite does so before each write.
 */

#define FILE_BLOCK_BYTES 4096
#define DISK_BLOCKS (1L << 24)
#define HASH_START 0xcbf29ce484222325u
#define INODE_BITS 48 /* JavaScript numbers have 53 */
#define MARK_S (1LL << 32) /* as in stores/files/times.py */
#define CACHED_INODES 8192
#define CACHE_WAYS 4 /* With one, files that share a slot would be resolved again in every request. */

/* Reads a link in /proc. Returns false unless it leads to a path. */
static bool read_link(const char *link, char path[PATH_MAX]) {
    static const char deleted[] = " (deleted)";
    int saved = errno;
    ssize_t size = readlink(link, path, PATH_MAX - 1), rest = size - (sizeof deleted - 1);
    errno = saved;
    if (size <= 0 || path[0] != '/') return false;
    path[rest > 0 && !memcmp(path + rest, deleted, sizeof deleted - 1) ? rest : size] = 0;
    return true;
}

static bool is_below(const char *path, const char *directory) {
    size_t size = strlen(directory);
    return !strncmp(path, directory, size) && (path[size] == '/' || !path[size]);
}

/* FNV-1a. */
static uint64_t hash_text(uint64_t hash, const char *text) {
    for (; *text; text++) hash = (hash ^ (uint8_t)*text) * 0x100000001b3u;
    return hash;
}

static uint64_t inode_of(uint64_t hash) { return (hash ^ hash >> INODE_BITS) % (1L << INODE_BITS) | 1L << 32; }

/* The device number, and below it the inode number. These directories are file systems of their own in a domain. */
static uint64_t identity_of(const char *path) {
    static const char *mounts[] = {"/", "/tmp", "/run", "/proc", "/sys", "/dev", "/dev/shm"};
    uint64_t device = sizeof mounts / sizeof *mounts;
    while (device > 1 && !is_below(path, mounts[device - 1])) device--;
    return device << INODE_BITS | inode_of(hash_text(HASH_START, path));
}

static bool is_fixed(const struct stat *status) { return !status->st_uid && !(status->st_mode & 022) && !is_root(); }

/* Takes eight bytes at a time, since PHP asks for the status of thousands of paths in a request. */
static uint64_t with_path(uint64_t key, const char *path) {
    size_t size = strlen(path), at = 0;
    for (uint64_t word; at + sizeof word <= size; at += sizeof word) {
        memcpy(&word, path + at, sizeof word);
        key = (key ^ word) * 0x9e3779b97f4a7c15u, key ^= key >> 32;
    }
    return hash_text(key, path + at) * 0x9e3779b97f4a7c15u;
}

/* Resolving a path takes three system calls. The result is cached for an absolute path, and for a file that the process
 * cannot move. An entry holds its key XOR its value, so one that two threads have written matches no key. */
static uint64_t find_identity(const struct stat *status, int directory, const char *path, int flags) {
    static volatile struct { uint64_t check, identity; } cache[CACHED_INODES];
    uint64_t key = (status->st_ino * 0x9e3779b97f4a7c15u ^ status->st_dev) * 0x9e3779b97f4a7c15u;
    if (path[0] == '/') key = with_path(key, path);
    size_t slot = (key >> 32) % CACHED_INODES;
    uint64_t identity;
    for (size_t way = 0; way < CACHE_WAYS; way++)
        if ((identity = cache[slot ^ way].identity) && (cache[slot ^ way].check ^ identity) == key) return identity;
    for (size_t way = 0; way < CACHE_WAYS; way++)
        if (!cache[slot ^ way].identity) { slot ^= way; break; }
    char resolved[PATH_MAX];
    identity = resolve_path(directory, path, flags, resolved) ? identity_of(resolved) : 0;
    if (path[0] == '/' || is_fixed(status)) cache[slot].check = key ^ identity, cache[slot].identity = identity;
    return identity;
}

static struct foreign_file *find_foreign_file(const struct stat *real) {
    for (uint32_t at = 0; at < page->foreign_count && at < FOREIGN_FILES_MAX; at++) {
        struct foreign_file *file = &page->foreign_files[at];
        if (file->inode == real->st_ino && file->device == real->st_dev && file->user == real->st_uid) return file;
    }
    return NULL;
}

static struct timespec from_us(int64_t us) { return (struct timespec){us / 1000000, us % 1000000 * 1000}; }

/* The time of a write. It has no ticks, because two threads that write at once would find them in either order.
 * A daemon's files get one time for a whole run, because the moment at which SQLite copies its log depends on whether the
 * server has the database open. */
static int64_t file_time_us(void) {
    return is_daemon() || page->daemon ? page->run_time_us : page->start_time_us + shown_wait_ns() / 1000;
}

static struct timespec file_time(void) { return from_us(file_time_us()); }

/* Whether a program has set the file's time, and not the kernel. As in stores/files/times.py. */
static bool is_stamped(const struct stat *status) {
    bool is_by_kernel = status->st_mtime == status->st_ctime && status->st_mtim.tv_nsec == status->st_ctim.tv_nsec;
    return status->st_mtim.tv_nsec % 1000 == 0 && !is_by_kernel;
}

/* Replicas would not agree on the fraction of any other time. */
static struct timespec agreed_time_of(const struct stat *status) {
    return is_stamped(status) ? status->st_mtim : (struct timespec){status->st_mtime, 0};
}

/* A *mark* is an access time that stands for the birth of a file, or for the modification time of a directory. */
static struct timespec as_mark(struct timespec time) { return time.tv_sec += MARK_S, time; }

static bool is_marked(const struct stat *real) { return MARK_S < real->st_atime && real->st_atime < 2 * MARK_S; }

/* Returns zeros if there is no mark. */
static struct timespec marked_time(const struct stat *real) {
    return is_marked(real) ? (struct timespec){real->st_atime - MARK_S, real->st_atim.tv_nsec} : (struct timespec){0};
}

static int64_t in_us(struct timespec time) { return time.tv_sec * 1000000 + time.tv_nsec / 1000; }

/* A file that is dated after its mark gets none, because the kernel would overwrite it at the next read. */
static struct timespec lasting_mark(struct timespec mark, struct timespec modified) {
    return modified.tv_sec < mark.tv_sec ? mark : (struct timespec){0};
}

/* Completes the `times` that a file is to get, given its status before the call. Only a request may call this. */
static void keep_mark(const struct stat *real, struct timespec times[2]) {
    bool is_dated = times[1].tv_nsec != UTIME_OMIT;
    if (S_ISDIR(real->st_mode) && is_dated) times[0] = as_mark(times[1]);
    else times[0] = is_marked(real) ? lasting_mark(real->st_atim, is_dated ? times[1] : real->st_mtim) : (struct timespec){0};
}

/* Sets the `times` for a file or directory that a request has created. */
static void choose_first_times(struct timespec times[2]) { times[1] = file_time(), times[0] = as_mark(times[1]); }

/* Gives a new birth to a file, or to each file below a directory. The arguments are this process's own, as for
 * fstatat(2). This allocates no memory. */
static void renew_births(int directory, const char *path, int flags) {
    struct stat real;
    _Alignas(struct dirent) char entries[2 * sizeof(struct dirent)];
    if (syscall(SYS_newfstatat, directory, path, &real, flags)) return;
    struct timespec times[2] = {lasting_mark(as_mark(file_time()), real.st_mtim), {0, UTIME_OMIT}};
    if (S_ISREG(real.st_mode) && in_us(real.st_atim) != in_us(times[0])) syscall(SYS_utimensat, directory, path, times, flags);
    int inner = S_ISDIR(real.st_mode) ? syscall(SYS_openat, directory, path, O_DIRECTORY | O_CLOEXEC | (flags ? O_NOFOLLOW : 0)) : -1;
    if (inner < 0) return;
    for (long size; (size = syscall(SYS_getdents64, inner, entries, sizeof entries)) > 0;)
        for (struct dirent *entry = (void *)entries; (char *)entry < entries + size; entry = (void *)entry + entry->d_reclen)
            if (strcmp(entry->d_name, ".") && strcmp(entry->d_name, "..")) renew_births(inner, entry->d_name, AT_SYMLINK_NOFOLLOW);
    syscall(SYS_close, inner);
}

static void make_canonical(struct stat *status, int directory, const char *path, int flags) {
    bool is_directory = S_ISDIR(status->st_mode), is_file = S_ISREG(status->st_mode);
    int64_t mark_us = in_us(marked_time(status));
    if (in_request()) {
        /* A link has no replicated time, and a directory has none while its names change. "Now" makes a cache expire. */
        struct timespec time = is_file || is_fixed(status) ? agreed_time_of(status) : file_time();
        if (is_directory && mark_us) time = mark_us == in_us(status->st_mtim) ? from_us(mark_us) : file_time();
        struct foreign_file *foreign = is_file ? find_foreign_file(status) : NULL;
        if (foreign) time = from_us(foreign->time_us);
        status->st_mtim = time;
        status->st_atim = status->st_ctim = is_file && mark_us > in_us(time) ? from_us(mark_us) : time;
    } else if (mark_us) status->st_atim = status->st_mtim;
    if (!is_file && !is_directory && !S_ISLNK(status->st_mode)) return;
    /* All names of a file must have the same number. A store has no such file between requests. */
    uint64_t identity = !is_directory && status->st_nlink > 1 ? 0 : find_identity(status, directory, path, flags);
    if (identity) status->st_dev = identity >> INODE_BITS, status->st_ino = identity % (1L << INODE_BITS);
    /* Programs look for another number to learn that a file was replaced or removed. */
    if (identity && is_file && (mark_us || !status->st_nlink))
        status->st_ino = inode_of((status->st_ino ^ (2 * mark_us + !status->st_nlink)) * 0x9e3779b97f4a7c15u);
    if (is_directory) status->st_nlink = 1, status->st_size = FILE_BLOCK_BYTES; /* 1: the subdirectories are not counted */
    status->st_blksize = FILE_BLOCK_BYTES;
    status->st_blocks = (status->st_size + FILE_BLOCK_BYTES - 1) / FILE_BLOCK_BYTES * (FILE_BLOCK_BYTES / 512);
}

static struct statx_timestamp as_timestamp(struct timespec time) { return (struct statx_timestamp){time.tv_sec, time.tv_nsec}; }

/* Takes the kernel's status, like `make_canonical`. */
static struct statx canonical_statx(struct stat *status, int directory, const char *path, int flags) {
    struct timespec birth = S_ISREG(status->st_mode) ? marked_time(status) : (struct timespec){0};
    make_canonical(status, directory, path, flags);
    struct statx_timestamp time = as_timestamp(status->st_mtim), later = as_timestamp(status->st_ctim);
    return (struct statx){
        .stx_mask = STATX_BASIC_STATS | STATX_BTIME, .stx_blksize = status->st_blksize, .stx_nlink = status->st_nlink,
        .stx_uid = status->st_uid, .stx_gid = status->st_gid, .stx_mode = status->st_mode, .stx_ino = status->st_ino,
        .stx_size = status->st_size, .stx_blocks = status->st_blocks,
        .stx_atime = later, .stx_btime = birth.tv_sec ? as_timestamp(birth) : time, .stx_ctime = later, .stx_mtime = time,
        .stx_rdev_major = major(status->st_rdev), .stx_rdev_minor = minor(status->st_rdev),
        .stx_dev_major = major(status->st_dev), .stx_dev_minor = minor(status->st_dev)};
}

/* Every file system that has blocks is 64 GiB large and half full. The adapter undoes a request that fills a disk. */
#define MAKE_HALF_FULL(disk) do { \
    if (!(disk)->f_blocks) break; \
    (disk)->f_bsize = (disk)->f_frsize = FILE_BLOCK_BYTES; \
    (disk)->f_blocks = (disk)->f_files = DISK_BLOCKS; \
    (disk)->f_bfree = (disk)->f_bavail = (disk)->f_ffree = DISK_BLOCKS / 2; \
    memset(&(disk)->f_fsid, 0, sizeof (disk)->f_fsid); } while (0)

static int compare_names(const void *left, const void *right) {
    return strcmp(((const struct dirent *)left)->d_name, ((const struct dirent *)right)->d_name);
}

/* Puts the entries of the open `directory` into the order of their names, and gives them their inode numbers. */
static void sort_entries(struct dirent *entries, size_t size, int directory) {
    char path[PATH_MAX];
    if (size) qsort(entries, size, sizeof *entries, compare_names);
    if (!resolve_path(directory, "", 0, path)) return;
    uint64_t hash = hash_text(hash_text(HASH_START, path), path[1] ? "/" : "");
    for (size_t index = 0; index < size; index++) {
        entries[index].d_ino = inode_of(hash_text(hash, entries[index].d_name));
        entries[index].d_off = index + 1;
    }
}

/* Whether a pattern that ends with `!` matches the path or one of its directories. fnmatch() would allocate memory. */
static bool is_excluded(const char *path, const char *pattern) {
    for (; *pattern != '!'; path++, pattern++) {
        if (*pattern == '*') return is_excluded(path, pattern + 1) || (*path && *path != '/' && is_excluded(path + 1, pattern));
        if (!*pattern || *pattern != *path) return false;
    }
    return !*path || *path == '/';
}

static bool is_in_store(const char *path) {
    bool is_state = false; /* The exclusions are last. */
    for (const char *store = page->stores; *store; store += strlen(store) + 1)
        is_state = is_below(path, store) || (is_state && !is_excluded(path, store));
    return is_state;
}

/* Call this after a file has been mapped as shared and writable; see stores/files/mappings.py. SQLite maps the index of
 * its log in each connection, and that is no state. `path` is NULL if it is unknown, and gets overwritten. */
static void note_mapping(char *path) {
    if (path && !is_in_store(path)) return;
    char *suffix = path ? strrchr(path, '-') : NULL, log[PATH_MAX];
    bool is_index = suffix && !strcmp(suffix, "-shm") && (strcpy(suffix, "-wal"), resolve_path(AT_FDCWD, path, 0, log));
    if (!is_index) count(&page->mapping_count);
}
