/* The paths of open files. */

/* Writes the path of an open file to `path`. Returns false for a pipe or a socket. */
static bool path_of(int fd, char path[PATH_MAX]) {
    char link[32];
    sprintf(link, "/proc/self/fd/%d", fd);
    return read_link(link, path);
}

/* Closing a descriptor that was opened with O_PATH does not release the process's locks on the file. */
static bool resolve_path(int directory, const char *path, int flags, char resolved[PATH_MAX]) {
    bool is_open = !*path && directory != AT_FDCWD;
    int saved = errno, follow = flags & AT_SYMLINK_NOFOLLOW ? O_NOFOLLOW : 0;
    int fd = is_open ? directory : REAL(openat)(directory, *path ? path : ".", O_PATH | O_CLOEXEC | follow);
    bool is_known = fd >= 0 && path_of(fd, resolved);
    if (fd >= 0 && !is_open) close(fd);
    errno = saved;
    return is_known;
}
