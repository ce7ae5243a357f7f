/* Randomness. The streams are ChaCha20, keyed by the request's seed. Each program and requested length has its own,
 * so a draw that only a cold process makes rarely shifts a token.
 */

#define NAME_STREAM UINT32_MAX
#define SEED_STREAM (UINT32_MAX - 1)

static uint32_t rotate(uint32_t word, int bits) { return word << bits | word >> (32 - bits); }

static void quarter_round(uint32_t *x, int a, int b, int c, int d) {
    x[a] += x[b], x[d] = rotate(x[d] ^ x[a], 16);
    x[c] += x[d], x[b] = rotate(x[b] ^ x[c], 12);
    x[a] += x[b], x[d] = rotate(x[d] ^ x[a], 8);
    x[c] += x[d], x[b] = rotate(x[b] ^ x[c], 7);
}

/* RFC 8439, section 2.3. */
static void chacha20_block(const uint32_t input[16], uint32_t output[16]) {
    memcpy(output, input, 64);
    for (int round = 0; round < 10; round++) {
        for (int i = 0; i < 4; i++) quarter_round(output, i, 4 + i, 8 + i, 12 + i);
        for (int i = 0; i < 4; i++) quarter_round(output, i, 4 + (i + 1) % 4, 8 + (i + 2) % 4, 12 + (i + 3) % 4);
    }
    for (int i = 0; i < 16; i++) output[i] += input[i];
}

/* The nonce is the program, the stream and the number of the draw. */
static void random_block(uint32_t stream, uint32_t number, uint32_t index, uint32_t block[16]) {
    uint32_t input[16] = {0x61707865, 0x3320646e, 0x79622d32, 0x6b206574,
                          [12] = index, process.program_hash, stream, number};
    memcpy(input + 4, page->key, sizeof page->key);
    chacha20_block(input, block);
}

static ssize_t draw_from(uint32_t stream, void *data, size_t size) {
    uint32_t number = count(&page->draws[(process.program_hash + stream) % STREAM_SLOTS]), block[16];
    for (size_t done = 0; done < size; done += 64) {
        random_block(stream, number, done / 64, block);
        memcpy((char *)data + done, block, size - done < 64 ? size - done : 64);
    }
    return size;
}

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
    if (REAL(syscall)(SYS_fstat, fd, &status) || !S_ISCHR(status.st_mode)) return false;
    return status.st_rdev == makedev(1, 8) || status.st_rdev == makedev(1, 9);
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
    ssize_t result = REAL(read)(fd, data, size);
    if (result <= 0 || !open_generation()) return result;
    if (in_request() && (size_t)result == size && is_random_device(fd)) return draw(data, size);
    if (!is_database && process.mode != DAEMON && !has_joined() && is_named_socket(fd)) join();
    return result;
}

ssize_t __read_chk(int fd, void *data, size_t size, size_t capacity) {
    if (size > capacity) abort();
    return read(fd, data, size);
}

static ssize_t read_random_stream(void *unused, char *data, size_t size) {
    return fill_random(data, size) ? (ssize_t)size : -1;
}
