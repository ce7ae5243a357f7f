/* The C library's functions for the status of files and file systems; see agreed/files.c. */

/* Only its owner can give a file the agreed time. So the page lists the files of other users that the request has
 * changed: `stat` shows the time from there, and the adapter sets it at the end of the request. */
static void note_foreign_file(int directory, const char *path, int flags) {
    struct stat real;
    if (REAL(syscall)(SYS_newfstatat, directory, path, &real, flags) || !S_ISREG(real.st_mode)) return;
    struct foreign_file noted = {real.st_dev, real.st_ino, real.st_uid, file_time_us()};
    struct foreign_file *known = find_foreign_file(&real);
    uint32_t at = known ? known - page->foreign_files : count(&page->foreign_count);
    if (at < FOREIGN_FILES_MAX) page->foreign_files[at] = noted;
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
    const char *volatile given = path;
    if (REAL(syscall)(SYS_newfstatat, directory, path, &status, flags &= ~AT_STATX_SYNC_TYPE)) return -1;
    return *result = canonical_statx(&status, directory, given ? path : "", flags), 0;
}

#define HALF_FULL(call) { \
    int result = call; \
    if (!result && in_application()) MAKE_HALF_FULL(disk); \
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
