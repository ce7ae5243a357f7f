/* The status of files and file systems.
 *
 * Replicas agree on a file's path, type, mode, owner, size and modification time. The rest is derived from these.
 * The inode number is a hash of the path without symbolic links. It applies between requests too, because programs
 * compare it with an earlier value: SQLite does so before each write.
 */

#define BLOCK_BYTES 4096
#define DISK_BLOCKS (1L << 24)
#define HASH_START 0xcbf29ce484222325u
#define INODE_BITS 48 /* JavaScript numbers have 53 */
#define CACHED_INODES 8192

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

/* Closing a descriptor that was opened with O_PATH does not release the process's locks on the file. */
static uint64_t resolve_identity(int directory, const char *path, int flags) {
    char resolved[PATH_MAX];
    bool is_open = !*path && directory != AT_FDCWD;
    int saved = errno, follow = flags & AT_SYMLINK_NOFOLLOW ? O_NOFOLLOW : 0;
    int fd = is_open ? directory : REAL(openat)(directory, *path ? path : ".", O_PATH | O_CLOEXEC | follow);
    bool is_known = fd >= 0 && path_of(fd, resolved);
    if (fd >= 0 && !is_open) close(fd);
    errno = saved;
    return is_known ? identity_of(resolved) : 0;
}

static bool is_fixed(const struct stat *status) {
    return !status->st_uid && !(status->st_mode & 022) && (in_request() ? !self.is_root : geteuid());
}

/* Resolving a path takes three system calls. The result is cached for an absolute path, and for a file that the process
 * cannot move. An entry holds its key XOR its value, so one that two threads have written matches no key. */
static uint64_t find_identity(const struct stat *status, int directory, const char *path, int flags) {
    static volatile struct { uint64_t check, identity; } cache[CACHED_INODES];
    uint64_t key = (status->st_ino * 0x9e3779b97f4a7c15u ^ status->st_dev) * 0x9e3779b97f4a7c15u;
    if (path[0] == '/') key = hash_text(key, path);
    size_t slot = (key >> 32) % CACHED_INODES;
    uint64_t identity = cache[slot].identity;
    if (identity && (cache[slot].check ^ identity) == key) return identity;
    identity = resolve_identity(directory, path, flags);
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

/* Only its owner can give a file the agreed time. So the page lists the files of other users that the request has
 * changed: `stat` shows the time from there, and the adapter sets it at the end of the request. */
static void note_foreign_file(int directory, const char *path, int flags) {
    struct stat real;
    if (REAL(syscall)(SYS_newfstatat, directory, path, &real, flags) || !S_ISREG(real.st_mode)) return;
    struct foreign_file noted = {real.st_dev, real.st_ino, real.st_uid, agreed_wall_ns() / SECOND_NS};
    struct foreign_file *known = find_foreign_file(&real);
    uint32_t at = known ? known - page->foreign_files : count(&page->foreign_count);
    if (at < FOREIGN_FILES_MAX) page->foreign_files[at] = noted;
}

static void make_canonical(struct stat *status, int directory, const char *path, int flags) {
    bool is_directory = S_ISDIR(status->st_mode), is_file = S_ISREG(status->st_mode);
    if (in_request()) {
        /* The time of a directory or a link is not replicated. "Now" makes a cache of its content expire. */
        if (!is_file && !is_fixed(status)) status->st_mtime = agreed_wall_ns() / SECOND_NS;
        struct foreign_file *foreign = is_file ? find_foreign_file(status) : NULL;
        if (foreign) status->st_mtime = foreign->time_s;
        status->st_atim = status->st_ctim = status->st_mtim = (struct timespec){status->st_mtime, 0};
    }
    if (!is_file && !is_directory && !S_ISLNK(status->st_mode)) return;
    /* All names of a file must have the same number. A store has no such file between requests. */
    uint64_t identity = !is_directory && status->st_nlink > 1 ? 0 : find_identity(status, directory, path, flags);
    if (identity) status->st_dev = identity >> INODE_BITS, status->st_ino = identity % (1L << INODE_BITS);
    if (is_directory) status->st_nlink = 1, status->st_size = BLOCK_BYTES; /* 1: the subdirectories are not counted */
    status->st_blksize = BLOCK_BYTES;
    status->st_blocks = (status->st_size + BLOCK_BYTES - 1) / BLOCK_BYTES * (BLOCK_BYTES / 512);
}

int fstatat(int directory, const char *path, struct stat *status, int flags) {
    int result = REAL(syscall)(SYS_newfstatat, directory, path, status, flags);
    const char *volatile given = path; /* declared non-null, but newer kernels accept NULL */
    if (!result && is_application()) make_canonical(status, directory, given ? path : "", flags);
    return result;
}
int fstat(int fd, struct stat *status) {
    int result = REAL(syscall)(SYS_fstat, fd, status);
    if (!result && is_application()) make_canonical(status, fd, "", 0);
    return result;
}
int stat(const char *path, struct stat *status) { return fstatat(AT_FDCWD, path, status, 0); }
int lstat(const char *path, struct stat *status) { return fstatat(AT_FDCWD, path, status, AT_SYMLINK_NOFOLLOW); }
ALIAS(stat64, stat) ALIAS(lstat64, lstat) ALIAS(fstat64, fstat) ALIAS(fstatat64, fstatat)

/* Programs that were built for a glibc before 2.33, such as most Python wheels, call these. */
int __fxstatat(int version, int directory, const char *path, struct stat *status, int flags) {
    return fstatat(directory, path, status, flags);
}
int __fxstat(int version, int fd, struct stat *status) { return fstat(fd, status); }
int __xstat(int version, const char *path, struct stat *status) { return stat(path, status); }
int __lxstat(int version, const char *path, struct stat *status) { return lstat(path, status); }
ALIAS(__xstat64, __xstat) ALIAS(__lxstat64, __lxstat) ALIAS(__fxstat64, __fxstat) ALIAS(__fxstatat64, __fxstatat)

int statx(int directory, const char *path, int flags, unsigned mask, struct statx *result) {
    if (!is_application()) return REAL(syscall)(SYS_statx, directory, path, flags, mask, result);
    struct stat status;
    if (fstatat(directory, path, &status, flags & ~AT_STATX_SYNC_TYPE)) return -1;
    struct statx_timestamp time = {status.st_mtime, status.st_mtim.tv_nsec};
    *result = (struct statx){
        .stx_mask = STATX_BASIC_STATS | STATX_BTIME, .stx_blksize = status.st_blksize, .stx_nlink = status.st_nlink,
        .stx_uid = status.st_uid, .stx_gid = status.st_gid, .stx_mode = status.st_mode, .stx_ino = status.st_ino,
        .stx_size = status.st_size, .stx_blocks = status.st_blocks,
        .stx_atime = time, .stx_btime = time, .stx_ctime = time, .stx_mtime = time,
        .stx_rdev_major = major(status.st_rdev), .stx_rdev_minor = minor(status.st_rdev),
        .stx_dev_major = major(status.st_dev), .stx_dev_minor = minor(status.st_dev)};
    return 0;
}

/* Every file system that has blocks is 64 GiB large and half full. The adapter undoes a request that fills a disk. */
#define HALF_FULL(call) { \
    int result = call; \
    if (result || !in_application() || !disk->f_blocks) return result; \
    disk->f_bsize = disk->f_frsize = BLOCK_BYTES; \
    disk->f_blocks = disk->f_files = DISK_BLOCKS; \
    disk->f_bfree = disk->f_bavail = disk->f_ffree = DISK_BLOCKS / 2; \
    memset(&disk->f_fsid, 0, sizeof disk->f_fsid); \
    return result; }

static int with_files_available(int result, struct statvfs *disk) {
    if (!result && in_application()) disk->f_favail = disk->f_ffree, disk->f_flag = 0;
    return result;
}
static int read_statvfs(const char *path, struct statvfs *disk) HALF_FULL(REAL(statvfs)(path, disk))
static int read_fstatvfs(int fd, struct statvfs *disk) HALF_FULL(REAL(fstatvfs)(fd, disk))
int statvfs(const char *path, struct statvfs *disk) { return with_files_available(read_statvfs(path, disk), disk); }
int fstatvfs(int fd, struct statvfs *disk) { return with_files_available(read_fstatvfs(fd, disk), disk); }
int statfs(const char *path, struct statfs *disk) HALF_FULL(REAL(statfs)(path, disk))
int fstatfs(int fd, struct statfs *disk) HALF_FULL(REAL(fstatfs)(fd, disk))
ALIAS(statvfs64, statvfs) ALIAS(fstatvfs64, fstatvfs) ALIAS(statfs64, statfs) ALIAS(fstatfs64, fstatfs)
