/* Randomness. The streams are ChaCha20, keyed by the request's seed. Each program and requested length has its own,
 * so a draw that only a cold process makes rarely shifts a token.
 */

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
                          [12] = index, program_hash(), stream, number};
    memcpy(input + 4, page->key, sizeof page->key);
    chacha20_block(input, block);
}

static ssize_t draw_from(uint32_t stream, void *data, size_t size) {
    uint32_t number = count(&page->draws[(program_hash() + stream) % STREAM_SLOTS]), block[16];
    for (size_t done = 0; done < size; done += 64) {
        random_block(stream, number, done / 64, block);
        memcpy((char *)data + done, block, size - done < 64 ? size - done : 64);
    }
    return size;
}

/* A daemon has other streams than the server. */
static uint32_t hash_of_program(const char *name) {
    uint32_t hash = 0;
    for (; *name; name++) hash = (hash ^ (uint8_t)*name) * 16777619u;
    return is_daemon() ? ~hash : hash;
}

static bool is_random_file(const struct stat *status) {
    return S_ISCHR(status->st_mode) && (status->st_rdev == makedev(1, 8) || status->st_rdev == makedev(1, 9));
}
