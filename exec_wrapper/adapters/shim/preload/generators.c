/* Generators that libraries keep in memory, whose state would depend on the history of the process. Those of Python,
 * Ruby and Node.js are reseeded by hooks in these languages, and MariaDB's `RAND()` by its store.
 */

/* ---- OpenSSL ---- */

int RAND_bytes(unsigned char *data, int size) { return size >= 0 && fill_random(data, size); }
ALIAS(RAND_priv_bytes, RAND_bytes)

static int random_bytes(unsigned char *data, int size) { return size >= 0 && fill_random(data, size); }
static int succeed(void) { return 1; }

/* Calls within the library, such as that for the nonce of a signature, do not reach the functions above. They follow a
 * RAND_METHOD, whose members are: seed, bytes, cleanup, add, pseudorand, status. */
static void replace_openssl_generator(void *library) {
    static void *method[] = {succeed, random_bytes, NULL, succeed, random_bytes, succeed};
    int (*set_method)(void *) = dlsym(library, "RAND_set_rand_method");
    if (set_method) set_method(method);
}

/* ---- libuuid, which mixes process and thread ids into its random bytes ---- */

#define GREGORIAN_OFFSET 0x01B21DD213814000LL /* from 1582 to 1970, in units of 100 ns */

static void set_uuid_version(uint8_t uuid[16], int version) {
    uuid[6] = (uuid[6] & 0x0f) | version << 4;
    uuid[8] = (uuid[8] & 0x3f) | 0x80;
}

void uuid_generate_random(uint8_t uuid[16]) {
    arc4random_buf(uuid, 16);
    set_uuid_version(uuid, 4);
}
ALIAS(uuid_generate, uuid_generate_random)

/* RFC 4122, section 4.5: a random node with the multicast bit. Returns -1, for "not known to be unique". */
int uuid_generate_time_safe(uint8_t uuid[16]) {
    static const int shifts[] = {24, 16, 8, 0, 40, 32, 56, 48};
    uint64_t time = (in_request() ? agreed_wall_ns() : real_ns(CLOCK_REALTIME)) / 100 + GREGORIAN_OFFSET;
    arc4random_buf(uuid, 16);
    for (int index = 0; index < 8; index++) uuid[index] = time >> shifts[index];
    uuid[10] |= 1;
    set_uuid_version(uuid, 1);
    return -1;
}
ALIAS(uuid_generate_time, uuid_generate_time_safe)

/* ---- Berkeley DB, which writes a stack address and a counter into the id of each new file ---- */

#define FILE_ID_BYTES 20

int __os_fileid(void *environment, const char *path, int is_unique, uint8_t id[FILE_ID_BYTES]) {
    struct stat status;
    if (stat(path, &status)) return errno;
    uint32_t identity[FILE_ID_BYTES / 4] = {status.st_ino, status.st_dev};
    if (is_unique) arc4random_buf(identity + 2, 8);
    memcpy(id, identity, FILE_ID_BYTES);
    return 0;
}

/* ---- The Apache Portable Runtime, which seeds each hash table with addresses ---- */

/* Finds a function for `caller`, which may have loaded its library privately. */
static void *find_for(const void *caller, const char *name) {
    Dl_info place;
    void *found = dlsym(RTLD_NEXT, name);
    if (found || !dladdr(caller, &place)) return found;
    return dlsym(REAL(dlopen)(place.dli_fname, RTLD_LAZY | RTLD_NOLOAD), name);
}

/* A table with a hash function of its own has no seed. apr_hash_make_custom calls this function in turn. */
void *apr_hash_make(void *pool) {
    static __thread __attribute__((tls_model("initial-exec"))) bool is_nested;
    static void *(*make)(void *), *(*make_custom)(void *, void *), *hash;
    const void *caller = __builtin_return_address(0);
    if (!__atomic_load_n(&make, __ATOMIC_ACQUIRE)) {
        make_custom = find_for(caller, "apr_hash_make_custom");
        hash = find_for(caller, "apr_hashfunc_default");
        __atomic_store_n(&make, find_for(caller, "apr_hash_make"), __ATOMIC_RELEASE);
    }
    if (is_nested || !is_application()) return make(pool);
    is_nested = true;
    void *table = make_custom(pool, hash);
    is_nested = false;
    return table;
}

/* ---- Reseeding ---- */

/* SQLite reseeds by itself only when it opens a file with a new process id. */
static void (*sqlite_randomness)(int, void *);

static void find_sqlite_generator(void *library) {
    Dl_info place;
    void *found = sqlite_randomness ? NULL : dlsym(library, "sqlite3_randomness");
    /* The library must stay loaded, because the pointer is kept. */
    if (found && dladdr(found, &place)) REAL(dlopen)(place.dli_fname, RTLD_LAZY | RTLD_NOLOAD | RTLD_NODELETE);
    if (found) sqlite_randomness = found;
}

static void reseed_worker(void) {
    uint32_t seeds[2];
    draw_from(SEED_STREAM, seeds, sizeof seeds);
    srandom(seeds[0]);
#ifndef __GLIBC__
    srand(seeds[0]); /* In glibc, the two share a generator. */
#endif
    srand48(seeds[1]);
    if (sqlite_randomness) sqlite_randomness(0, NULL);
}

/* The generator of TABLESAMPLE. It draws nothing from the streams, because a request may use any number of sessions. */
static void reseed_postgresql(void) {
    static bool was_sought;
    static uint32_t *state;
    if (!was_sought) state = EXPORTED("pg_global_prng_state"), was_sought = true;
    if (!state) return;
    uint32_t block[16];
    random_block(SEED_STREAM, 0, 0, block);
    memcpy(state, block, 16);
    if (!serves_sql) return;
    /* From version 16 on, random_normal() and other functions share the generator of the built-in random(). */
    union { double value; long datum; } seed = {(block[4] + block[5] / 0x1p32) / 0x1p32};
    SERVER(long (*)(void *, uint32_t, long), "DirectFunctionCall1Coll")(SERVER(void *, "setseed"), 0, seed.datum);
}
