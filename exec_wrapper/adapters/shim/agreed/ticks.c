/* A *tick* advances the wall clock of all processes by a microsecond, so that names which are made from it differ.
 *
 * Reading the clock is no tick, because a cold process reads it more often than a warm one. Only what an update shows
 * anyway is: a file of a store is created or emptied, or something gets a name there. A daemon has the same age on all
 * replicas, so each of its messages to a database is a tick too; see the supervisor's turns.c.
 *
 * stores/files/times.py keeps the next request from beginning among these times.
 */

static void tick(void) {
    count(&page->tick_count);
    __atomic_fetch_add(&page->time_us, 1, __ATOMIC_SEQ_CST);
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
