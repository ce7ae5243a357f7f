/* Changes that no store would see. A request that makes one fails before its reply; see http/unreplicated.py.
 *
 * A *guarded* path is outside the stores and `state_exclude`, and is not a place for temporary files, caches or logs.
 * Nothing could undo a change to an older file there, so that is refused. A new file may be temporary, so it is listed,
 * and the adapter looks for it when the request has ended.
 */

#define NEW_PATH_BYTES_MAX 1024 /* The list keeps this much in reserve, for the path that fills it. */
#define EXCHANGES 2 /* RENAME_EXCHANGE, which older C libraries lack */
#define MAPPED_BITS (8 * sizeof page->mapped_inodes)

/* Whether the caller works for a request, and is no database. */
static bool is_guarded_caller(void);
/* The kernel's own status. The arguments are as for `resolve_path`. */
static bool find_status(int directory, const char *path, int flags, struct stat *status);

static bool has_ending(const char *text, const char *ending) {
    size_t size = strlen(text), own = strlen(ending);
    return size >= own && !strcmp(text + size - own, ending);
}

#define MATCHES_ANY(test, text, ...) ({ \
    static const char *const words[] = {__VA_ARGS__}; \
    size_t at = 0; \
    while (at < sizeof words / sizeof *words && !test(text, words[at])) at++; \
    at < sizeof words / sizeof *words; })

/* ---- Names. stores/files/names.py has the like for a rehearsal's advice. ---- */

static bool is_record(const char *name) {
    bool is_numbered = !strncmp(name + strspn(name, "0123456789"), ".log", 4); /* LevelDB */
    return is_numbered || MATCHES_ANY(strcasestr, name, "audit", "journal", "transaction", "commit", "event", "history", "ledger", "order");
}

static bool is_named_like_log(const char *path) {
    const char *name = strrchr(path, '/') + 1;
    for (const char *word = name; (word = strstr(word, "log")); word++)
        if ((word == name || strchr("._-", word[-1])) && strchr(".-", word[3])) return !is_record(name);
    return false;
}

static bool is_among_logs(const char *path) {
    return MATCHES_ANY(strstr, path, "/log/", "/logs/") && !is_record(strrchr(path, '/') + 1);
}

/* Such a file may still be data, unless it is older or was opened for appending. */
static bool could_be_log(const char *path) { return is_named_like_log(path) || is_among_logs(path); }

static bool is_in_cache(const char *path) {
    bool is_temporary = MATCHES_ANY(is_below, path, "/tmp", "/var/tmp", "/dev/shm");
    return is_temporary || MATCHES_ANY(strstr, path, "/cache/", "/caches/", "/.cache/");
}

static bool is_in_disposable_place(const char *path) {
    if (strstr(path, "/__pycache__/")) return true; /* Django has a package named "sessions". */
    if (MATCHES_ANY(strstr, path, "/sess_", "/sessions/")) return false;
    if (MATCHES_ANY(strstr, path, "/cache/", "/caches/", "/.cache/", "/templates_c/")) return true;
    if (MATCHES_ANY(is_below, path, "/var/log", "/proc", "/sys")) return true;
    if (is_among_logs(path) && is_named_like_log(path)) return true;
    bool is_database = MATCHES_ANY(has_ending, path, ".db", ".db3", ".sqlite", ".sqlite3");
    return !is_database && MATCHES_ANY(is_below, path, "/tmp", "/var/tmp", "/run", "/var/run", "/dev");
}

static bool matches_pattern(const char *path, const char *patterns) {
    for (; *patterns; patterns += strlen(patterns) + 1)
        if (is_excluded(path, patterns)) return true;
    return false;
}

static bool is_declared(const char *path) {
    return is_in_store(path) || matches_pattern(path, page->stores) || matches_pattern(path, page->excluded_paths);
}

static bool is_guarded(const char *path) { return !is_declared(path) && !is_in_disposable_place(path); }

/* ---- Files outside the stores ---- */

static bool guards_files(void) { return page && page->guards_files && is_guarded_caller(); }

static bool has_path(const char *path, const char *list) {
    for (; *list; list += strlen(list) + 1)
        if (!strcmp(list, path)) return true;
    return false;
}

static bool is_listed_as_new(const char *path) { return has_path(path, page->new_paths); }

static void add_path(const char *path, char *list, size_t capacity, uint32_t *used) {
    size_t size = strlen(path) + 1, start = __atomic_fetch_add(used, size, __ATOMIC_SEQ_CST);
    if (start + size < capacity) memcpy(list + start, path, size);
}

/* The request fails then, and must create nothing that the adapter could not find. */
static bool is_list_full(void) { return guards_files() && page->new_path_bytes > sizeof page->new_paths - NEW_PATH_BYTES_MAX; }

static bool refuse_path(const char *path) {
    if (!*page->refused_path) memcpy(page->refused_path, path, strnlen(path, sizeof page->refused_path - 1));
    return true;
}

/* A cache may describe the stores, unlike compiled code, a log or a lock. */
static bool is_cache(const char *path) {
    if (!is_in_cache(path) || !is_in_disposable_place(path) || is_declared(path)) return false;
    if (MATCHES_ANY(strstr, path, "/__pycache__", "/templates_c")) return false;
    bool is_log = strstr(strrchr(path, '/'), ".log") && is_named_like_log(path);
    return !is_log && !MATCHES_ANY(has_ending, path, ".lock", ".pid");
}

/* Call this when a guarded request writes a file or names a directory. See http/caches.py.
 * A page may be cached as "log-in.html", so such a name is spared only if the file `may_be_log`. */
static void note_cache(const char *path, bool may_be_log) {
    if (!is_cache(path) || (may_be_log && is_named_like_log(path))) return;
    uint64_t hash = hash_text(HASH_START, path), *known = &page->cache_hashes[hash % (sizeof page->cache_hashes / sizeof hash)];
    if (*known == hash) return;
    *known = hash;
    add_path(path, page->cache_paths, sizeof page->cache_paths, &page->cache_path_bytes);
    if (page->cache_path_bytes >= sizeof page->cache_paths) refuse_path(path);
}

/* Whether the file has a name that could matter. The replica's console may be a file too. */
static bool is_lasting(const struct stat *status) {
    bool is_console = status->st_dev == page->console_device && status->st_ino == page->console_inode;
    return (S_ISREG(status->st_mode) || S_ISLNK(status->st_mode) || S_ISDIR(status->st_mode)) && status->st_nlink && !is_console;
}

static bool is_unchangeable(const char *path) {
    return is_guarded(path) && !MATCHES_ANY(has_ending, path, ".lock", ".pid") && !could_be_log(path) && !is_listed_as_new(path);
}

/* Whether the guard applies to this file. The first arguments are as for `resolve_path`. */
static bool find_watched_file(int directory, const char *path, int flags, struct stat *status, char *resolved) {
    if (!guards_files() || !find_status(directory, path, flags, status) || !is_lasting(status)) return false;
    return !S_ISDIR(status->st_mode) && resolve_path(directory, path, flags, resolved);
}

/* Call this before a file is written, removed or replaced. The arguments are as for `resolve_path`. */
static bool refuses_change(int directory, const char *path, int flags) {
    struct stat status;
    char resolved[PATH_MAX];
    if (!find_watched_file(directory, path, flags, &status, resolved)) return false;
    if (!flags && !is_fixed(&status)) note_cache(resolved, true); /* With flags, it only loses its name. */
    return is_unchangeable(resolved) && refuse_path(resolved);
}

static bool refuses_open(int directory, const char *path, int flags) {
    struct stat status;
    char resolved[PATH_MAX];
    if (flags & O_CREAT && is_list_full()) return true;
    /* SQLite opens a database with O_RDWR even if it only reads. */
    bool writes = flags & (O_TRUNC | O_APPEND) || (flags & O_ACCMODE) == O_WRONLY;
    if (!writes || flags & O_EXCL || !find_watched_file(directory, path, 0, &status, resolved)) return false;
    /* Otherwise the first write lists the file, which is how `refuses_piece` knows that it is the first. */
    if ((page->daemon || flags & O_TRUNC || !status.st_size) && !is_fixed(&status)) note_cache(resolved, true);
    return is_unchangeable(resolved) && refuse_path(resolved);
}

/* The list has no room for the files of a directory, so none may leave its place for a guarded one, or the reverse. */
static bool refuses_rename(int from_directory, const char *from, int to_directory, const char *to) {
    struct stat status;
    char resolved[PATH_MAX], parent[PATH_MAX];
    if (is_list_full()) return true;
    if (!guards_files() || !find_status(from_directory, from, AT_SYMLINK_NOFOLLOW, &status)) return false;
    if (!S_ISDIR(status.st_mode))
        return refuses_change(from_directory, from, AT_SYMLINK_NOFOLLOW) || refuses_change(to_directory, to, AT_SYMLINK_NOFOLLOW);
    if (strlen(to) >= sizeof parent - 2) return false;
    char *end = stpcpy(parent, to);
    while (end > parent && end[-1] == '/') *--end = 0;
    char *slash = strrchr(parent, '/'), *name = slash ? slash + 1 : parent;
    if (slash) *slash = 0;
    if (!resolve_path(to_directory, !slash ? "." : *parent ? parent : "/", 0, resolved)) return false;
    if (strlen(resolved) + strlen(name) + 3 > sizeof resolved) return false;
    strcat(strcat(strcat(resolved, resolved[1] ? "/" : ""), name), "/");
    if (is_guarded(resolved)) return refuse_path(resolved);
    if (!resolve_path(from_directory, from, AT_SYMLINK_NOFOLLOW, resolved) || strlen(resolved) + 2 > sizeof resolved) return false;
    return is_guarded(strcat(resolved, "/")) && refuse_path(resolved);
}

/* Call this after a file has got a name. A client may choose that, so one like a log counts only if it `may_be_log`. */
static void note_new_file(int directory, const char *path, bool may_be_log) {
    struct stat status;
    char resolved[PATH_MAX];
    if (!in_request() || !find_status(directory, path, AT_SYMLINK_NOFOLLOW, &status) || !is_lasting(&status)) return;
    size_t bit = status.st_ino % MAPPED_BITS;
    bool may_be_mapped = *path && (S_ISDIR(status.st_mode) ? page->has_mapped_inodes : page->mapped_inodes[bit / 8] >> bit % 8 & 1);
    bool is_watched = page->guards_files && !S_ISDIR(status.st_mode);
    if (!(may_be_mapped || page->guards_files) || !resolve_path(directory, path, AT_SYMLINK_NOFOLLOW, resolved)) return;
    if (may_be_mapped && is_in_store(resolved)) count(&page->mapping_count);
    if (page->guards_files) note_cache(resolved, may_be_log);
    if (!is_watched || !is_guarded(resolved) || (may_be_log && could_be_log(resolved)) || is_listed_as_new(resolved)) return;
    add_path(resolved, page->new_paths, sizeof page->new_paths, &page->new_path_bytes);
    if (is_list_full()) refuse_path(resolved);
}

/* Whether renaming this file is the rotation of a log. */
static bool is_older_log(int directory, const char *path) {
    char resolved[PATH_MAX];
    return guards_files() && strstr(path, "log") && resolve_path(directory, path, AT_SYMLINK_NOFOLLOW, resolved) &&
           could_be_log(resolved) && (is_guarded(resolved) ? !is_listed_as_new(resolved) : is_among_logs(resolved) && !is_declared(resolved));
}

/* Outside the stores, a file may be older on one replica than on another. So one that a request moves or links from
 * there into a store needs `renew_births`. The arguments are as for `resolve_path`. */
enum place { UNKNOWN_PLACE, INSIDE_STORES, OUTSIDE_STORES };

static enum place place_of(int directory, const char *path, int flags) {
    char resolved[PATH_MAX];
    if (!is_guarded_caller() || !resolve_path(directory, path, flags, resolved)) return UNKNOWN_PLACE;
    return is_in_store(resolved) ? INSIDE_STORES : OUTSIDE_STORES;
}

/* Takes the flags of linkat(2). A file that the request cannot remove never becomes state, so it keeps its birth. */
static enum place place_of_linked(int directory, const char *path, int flags) {
    char resolved[PATH_MAX];
    flags = flags & AT_SYMLINK_FOLLOW ? 0 : AT_SYMLINK_NOFOLLOW;
    if (guards_files() && resolve_path(directory, path, flags, resolved) && is_unchangeable(resolved)) return UNKNOWN_PLACE;
    return place_of(directory, path, flags);
}

static bool has_entered(enum place former, int directory, const char *path) {
    return former == OUTSIDE_STORES && place_of(directory, path, AT_SYMLINK_NOFOLLOW) == INSIDE_STORES;
}

/* ---- Mappings ---- */

/* SQLite, LMDB and Berkeley DB map these even if they only read. */
static bool is_mapped_lock(const char *path) {
    return MATCHES_ANY(has_ending, path, "-shm", "/lock.mdb", "-lock", ".lock") || strstr(path, "/__db.");
}

/* Call this after a file has been mapped as shared and writable. One outside the stores may be moved into them.
 * If the start has mapped it, a request could change it without a call, so it is listed for the adapter. */
static void note_other_mapping(int fd, const char *path) {
    struct stat status;
    if (is_in_store(path) || !find_status(fd, "", 0, &status) || !S_ISREG(status.st_mode)) return;
    size_t bit = status.st_ino % MAPPED_BITS;
    __atomic_fetch_or(&page->mapped_inodes[bit / 8], 1 << bit % 8, __ATOMIC_SEQ_CST);
    page->has_mapped_inodes |= status.st_nlink > 0;
    if (page->guards_files || !status.st_nlink || !is_guarded(path) || is_mapped_lock(path)) return;
    if (!has_path(path, page->mapped_paths)) add_path(path, page->mapped_paths, sizeof page->mapped_paths, &page->mapped_path_bytes);
}

static bool is_protected_file(const char *line, uint64_t start, uint64_t size) {
    char *rest;
    uint64_t from = strtoull(line, &rest, 16), to = strtoull(rest + 1, &rest, 16);
    bool is_in_range = from < start + size && start < to;
    return is_in_range && rest[2] != 'w' && rest[4] == 's' && strchr(line, '/') && !has_ending(line, " (deleted)");
}

/* Whether mprotect(2) would make a shared mapping of a file writable. The stores see only those that are writable when
 * a request ends. Closes `maps`, which is the caller's file in /proc. This allocates no memory. */
static bool refuses_protection(int maps, uint64_t start, uint64_t size) {
    char piece[2048], line[PATH_MAX];
    size_t length = 0;
    bool is_refused = false;
    for (ssize_t got; !is_refused && (got = syscall(SYS_read, maps, piece, sizeof piece)) > 0;)
        for (ssize_t at = 0; at < got && !is_refused; at++) {
            if (piece[at] == '\n') line[length] = 0, length = 0, is_refused = is_protected_file(line, start, size);
            else if (length < sizeof line - 1) line[length++] = piece[at];
        }
    close(maps);
    if (is_refused && guards_files() && !*page->refused_path) page->is_mapping_refused = refuse_path(strchr(line, '/'));
    return is_refused;
}
