/* A *tick* advances the wall clock of all processes by a microsecond, so that names which are made from it differ.
 *
 * Reading the clock is no tick, because a cold process reads it more often than a warm one. Only what an update shows
 * anyway is: a file of a store is created or emptied, something gets a name there, or a statement changes rows.
 * A daemon has the same age on all replicas, so each of its messages to a database is a tick too; see the supervisor's
 * turns.c.
 *
 * For the same reason, a daemon's read in nanoseconds may count, as one nanosecond; see preload/clocks.c. A tick adds
 * the whole microseconds of these to the time, so that no database is behind the daemon.
 *
 * stores/files/times.py keeps the next request from beginning among these times.
 */

static void tick(void) {
    count(&page->tick_count);
    uint32_t reads_us = page->wall_reads / 1000;
    __atomic_fetch_add(&page->time_us, 1 + reads_us, __ATOMIC_SEQ_CST);
    if (reads_us) page->wall_reads -= reads_us * 1000;
}

/* SQLite creates its log and the index only if no connection has the database open. */
static bool is_sqlite_log(const char *path) {
    const char *suffix = strrchr(path, '-');
    return suffix && (!strcmp(suffix, "-wal") || !strcmp(suffix, "-shm"));
}

/* Call this after such a change. The arguments are as for `resolve_path`. */
static void tick_for_name(int directory, const char *path) {
    char resolved[PATH_MAX];
    if (!in_request() || !*page->stores || !resolve_path(directory, path, AT_SYMLINK_NOFOLLOW, resolved)) return;
    if (is_in_store(resolved) && !is_sqlite_log(resolved)) tick();
}
