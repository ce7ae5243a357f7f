/* The C library's sources of randomness. */

#define NAME_STREAM UINT32_MAX
#define SEED_STREAM (UINT32_MAX - 1)

static ssize_t draw(void *data, size_t size) { return draw_from(size, data, size); }

static bool fill_random(void *data, size_t size) {
    if (in_request()) return draw(data, size), true;
    for (size_t done = 0; done < size;) {
        ssize_t part = REAL(getrandom)((char *)data + done, size - done, 0);
        if (part < 0 && errno != EINTR) return false;
        if (part > 0) done += part;
    }
    return true;
}

ssize_t getrandom(void *data, size_t size, unsigned flags) {
    return in_request() ? draw(data, size) : REAL(getrandom)(data, size, flags);
}
int getentropy(void *data, size_t size) { return fill_random(data, size) ? 0 : -1; }

void arc4random_buf(void *data, size_t size) {
    if (!fill_random(data, size)) abort();
}
uint32_t arc4random(void) {
    uint32_t word;
    arc4random_buf(&word, sizeof word);
    return word;
}
uint32_t arc4random_uniform(uint32_t bound) {
    if (bound < 2) return 0;
    for (;;) {
        uint32_t word = arc4random();
        if (word >= -bound % bound) return word % bound;
    }
}

/* Ask the kernel on every full read, so that the device is recognized even after dup() and exec(). */
static bool is_random_device(int fd) {
    struct stat status;
    return !REAL(syscall)(SYS_fstat, fd, &status) && is_random_file(&status);
}

/* Not a pair of sockets: through one, php-fpm's master gets its signals. It exits if it sees another process id. */
static bool is_named_socket(int fd) {
    struct sockaddr_storage address;
    socklen_t size = sizeof address;
    int saved = errno;
    bool is_named = !getsockname(fd, (struct sockaddr *)&address, &size) && size > sizeof(sa_family_t);
    errno = saved;
    return is_named;
}

ssize_t read(int fd, void *data, size_t size) {
    struct stat file; /* The supervisor need not see a read of a file. It stops read(2), but not preadv2(2). */
    if (is_daemon() && !REAL(syscall)(SYS_fstat, fd, &file) && S_ISREG(file.st_mode))
        return REAL(syscall)(SYS_preadv2, fd, &(struct iovec){data, size}, 1, -1L, 0L, 0);
    ssize_t result = REAL(read)(fd, data, size);
    if (result <= 0 || !open_generation()) return result;
    if (in_request() && (size_t)result == size && is_random_device(fd)) return draw(data, size);
    if (!is_database && !is_daemon() && !has_joined() && is_named_socket(fd)) join();
    return result;
}

ssize_t __read_chk(int fd, void *data, size_t size, size_t capacity) {
    if (size > capacity) abort();
    return read(fd, data, size);
}

static ssize_t read_random_stream(void *unused, char *data, size_t size) {
    return fill_random(data, size) ? (ssize_t)size : -1;
}
