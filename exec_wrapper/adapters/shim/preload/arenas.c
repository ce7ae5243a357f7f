/* Python orders a set of objects by their addresses, and Celery's timers that are due at once too. Its objects are in
 * *arenas*, which it maps one by one. Under a supervisor, a process has the same history on all replicas. So these
 * orders agree if the arenas follow each other from an aligned address. That address stays random, with 14 bits.
 * A set of such objects uses these bits only after several collisions. The hash of a tuple uses them all.
 */

#define ARENAS_START (1L << 44)
#define ARENAS_ALIGNMENT (1L << 32)
#define ARENAS_PLACES (1 << 14)
#define ARENAS_BYTES (1L << 36) /* after which the places repeat */

/* Returns where a mapping should be. The kernel chooses another place if this is 0, or in use. */
static long place_for_mapping(void *wanted, size_t size, int protection, int flags) {
    static uint64_t start, used;
    bool has_arena_size = size == 1 << 20 || size == 256 << 10; /* the latter before Python 3.10 */
    bool is_plain = protection == (PROT_READ | PROT_WRITE) && flags == (MAP_PRIVATE | MAP_ANONYMOUS);
    if (wanted || !has_arena_size || !is_plain || !is_daemon()) return (long)wanted;
    if (!start) {
        uint32_t place = 0;
        bare_call(SYS_getrandom, (long)&place, sizeof place, 0, 0, 0, 0);
        start = ARENAS_START + place % ARENAS_PLACES * ARENAS_ALIGNMENT;
    }
    return start + __atomic_fetch_add(&used, size, __ATOMIC_RELAXED) % ARENAS_BYTES;
}
