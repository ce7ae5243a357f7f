/* The table locks that the proxy holds for transactions that have not written; see C11 in
 * docs/internals/rules/postgresql-concurrency.md, and protocol/sql/tables.py for the part of the context.
 *
 * A read may have skipped its earlier queries, so only the tables of its present statement count. A writer has executed
 * all its steps, so the server's own locks count.
 *
 * The structures are the first fields of the server's own, which are the same in PostgreSQL 15 to 17.
 */

enum { ACCESS_EXCLUSIVE_LOCK = 8, TOP_LEVEL = 0, MISSING_OK = 1, MAY_SELECT = 2, MAY_UPDATE_DELETE_OR_TRUNCATE = 4 | 8 | 16 };
enum { SHARE_UPDATE_EXCLUSIVE_LOCK = 4, LOCKED_BY_NAME = 9, NAME_HASH_FACTOR = 65599 };
#define TABLES_KEY "{\"tables\":\""
struct server_list { int tag, count, capacity; union list_cell { void *pointer; uint32_t oid; } *cells; };
struct table_name { int tag; const char *names[3]; bool includes_children; };
struct copy_table_statement { int tag; struct table_name *table; };
struct relation_lock_tag { uint32_t database, table, unused; uint16_t also_unused; uint8_t type, method; };
struct table_lock { uint32_t table; int mode; };
struct table_locks { struct table_lock *all; unsigned count; };
#define EACH_CELL(cell, list) \
    for (union list_cell *cell = (list) ? (list)->cells : NULL; cell && cell < (list)->cells + (list)->count; cell++)

static long (*unlocked_utility)(EIGHT_WORDS), (*unlocked_start)(EIGHT_WORDS), (*unlocked_end)(EIGHT_WORDS);
static struct { uint64_t generation; char duty; struct table_locks others, reported; } step_tables;
/* Only DETACH PARTITION ... CONCURRENTLY commits inside ALTER TABLE. It then waits for all users of its tables. */
static enum { NOT_ALTERING, ALTERING, DETACHING } alteration;

static void add_table_lock(struct table_locks *locks, uint32_t table, int mode) {
    if (!(locks->all = realloc(locks->all, (locks->count + 1) * sizeof *locks->all))) abort();
    locks->all[locks->count++] = (struct table_lock){table, mode};
}

/* Returns the duty of the step, or 0 if its context has no table locks. */
static char table_duty(void) {
    static int file = -1;
    if (!page->has_context) return 0;
    if (step_tables.generation == page->generation) return step_tables.duty;
    char text[PATH_MAX];
    if (file < 0) {
        snprintf(text, sizeof text, "%s/context-%d", *SERVER(char **, "Unix_socket_directories"), *SERVER(int *, "MyProcPid"));
        if ((file = open(text, O_RDONLY | O_CLOEXEC)) < 0) abort();
    }
    step_tables.generation = page->generation, step_tables.duty = step_tables.others.count = step_tables.reported.count = 0;
    off_t at = strlen(TABLES_KEY) + 1;
    if (pread(file, text, at + 1, 0) <= at || memcmp(text, TABLES_KEY, at - 1)) return 0;
    step_tables.duty = text[at - 1];
    if (text[at] != ' ') return step_tables.duty;
    for (ssize_t size; (size = pread(file, text, 32, at)) > 0 && *text == ' ';) {
        uint32_t table = 0;
        char *next = text + 1;
        while (next < text + size && *next != ':') table = 10 * table + *next++ - '0';
        add_table_lock(&step_tables.others, table, next[1] - '0');
        at += next + 2 - text;
    }
    return step_tables.duty;
}

static void send_table_lock(char kind, uint32_t table, int mode) {
    char report[32];
    put_message('N', report, sprintf(report, "!%c%u:%d", kind, table, mode));
}

static char kind_of_table(uint32_t table) { return SERVER(char (*)(uint32_t), "get_rel_relkind")(table); }

static struct server_list *with_children(uint32_t table, bool includes_children) {
    if (!includes_children) return SERVER(void *(*)(void *, uint32_t), "lappend_oid")(NULL, table);
    return SERVER(void *(*)(uint32_t, int, void *), "find_all_inheritors")(table, 0, NULL);
}

/* ---- Conflicts ---- */

static bool has_table_lock(const struct table_lock *wanted, uint32_t table, int mode) {
    if (wanted) return wanted->table == table;
    if (alteration == DETACHING && mode == ACCESS_EXCLUSIVE_LOCK) mode = SHARE_UPDATE_EXCLUSIVE_LOCK;
    struct relation_lock_tag tag = {*SERVER(uint32_t *, "MyDatabaseId"), table, .method = 1};
    return SERVER(bool (*)(void *, int, bool), "LockHeldByMe")(&tag, mode, false);
}

/* See `lock_by_name` in protocol/sql/tables.py. A partition also has the names of its ancestors. */
static bool has_name(uint32_t table, uint32_t wanted_hash) {
    unsigned char *name = SERVER(unsigned char *(*)(uint32_t), "get_rel_name")(table);
    if (!name) return false;
    uint32_t hash = 0;
    bool was_in_word = false;
    for (unsigned char *at = name; *at; at++) {
        unsigned char letter = *at >= 'A' && *at <= 'Z' ? *at - 'A' + 'a' : *at;
        bool is_in_word = letter >= 0x80 || (letter >= 'a' && letter <= 'z') || strchr("0123456789_$", letter);
        if (is_in_word) hash = (was_in_word ? NAME_HASH_FACTOR * hash : 0) + letter;
        was_in_word = is_in_word;
    }
    SERVER(void (*)(void *), "pfree")(name);
    if (hash == wanted_hash) return true;
    return SERVER(bool (*)(uint32_t), "get_rel_relispartition")(table) &&
           has_name(SERVER(uint32_t (*)(uint32_t, bool), "get_partition_parent")(table, true), wanted_hash);
}

/* A reader of a partitioned table counts as one of all its partitions. A user of a partition locks the parent only
 * if its connection has not cached the partition constraint, so a writer always counts as a reader of the parent. */
static bool meets_table_lock(const struct table_lock *wanted, const struct table_lock *other, int mode) {
    if (other->mode == LOCKED_BY_NAME) return wanted && wanted->mode == mode && has_name(wanted->table, other->table);
    if ((wanted && wanted->mode != mode) || !SERVER(bool (*)(int, int), "DoLockModesConflict")(mode, other->mode)) return false;
    bool covers_partitions = other->mode == ACCESS_SHARE_LOCK || (!wanted && other->mode == ACCESS_EXCLUSIVE_LOCK);
    if (!covers_partitions || kind_of_table(other->table) != 'p') return has_table_lock(wanted, other->table, mode);
    struct server_list *family = with_children(other->table, true);
    bool is_found = false;
    EACH_CELL(cell, family) is_found |= has_table_lock(wanted, cell->oid, mode);
    SERVER(void (*)(void *), "list_free")(family);
    return is_found;
}

/* Without `wanted`, checks all locks of the transaction. */
static void check_table_locks(const struct table_lock *wanted, bool is_nowait) {
    for (unsigned at = 0; at < step_tables.others.count && !page->was_refused; at++)
        for (int mode = ACCESS_EXCLUSIVE_LOCK; mode; mode--) {
            if (!meets_table_lock(wanted, &step_tables.others.all[at], mode)) continue;
            page->effects = (page->effects & ~MET_NOWAIT) | (is_nowait ? MET_NOWAIT : 0);
            send_table_lock('L', step_tables.others.all[at].table, mode);
            stop_step(LOCKED);
        }
}

static void check_writer_locks(bool is_nowait) {
    if (!is_restricted() && table_duty()) check_table_locks(NULL, is_nowait);
}

/* ---- Readers ---- */

static void take_table_lock(uint32_t table, int mode, bool is_nowait, bool is_reported) {
    if (table < FIRST_AGREED_OID) return;
    for (unsigned at = 0; at < step_tables.reported.count; at++)
        if (step_tables.reported.all[at].table == table && step_tables.reported.all[at].mode == mode) return;
    check_table_locks(&(struct table_lock){table, mode}, is_nowait);
    if (is_reported && step_tables.duty != 'c') add_table_lock(&step_tables.reported, table, mode), send_table_lock('T', table, mode);
}

/* PostgreSQL 17 has moved two pointers to the front of a RangeTblEntry. */
struct entry_table { uint32_t table, flags; int mode; };
static const struct entry_table *entry_table(const void *entry) {
    static int index;
    if (!index) index = EXPORTED("TransamVariables") ? 7 : 2;
    return (const void *)((const uint32_t *)entry + index);
}

static uint32_t table_of_entry(const void *entry) { return entry_table(entry)->table; }

/* A generic plan locks all partitions, and only some replicas may have cached one. So every plan waits for all of them. */
static void check_partition_locks(const struct running_query *query) {
    enum { INSERT_OPERATION = 3, WRITER_LOCK = 3 };
    const struct server_list *entries = table_duty() && step_tables.others.count ? query->executor->lists[2] : NULL;
    EACH_CELL(cell, entries) {
        const struct entry_table *entry = entry_table(cell->pointer);
        if (entry->table < FIRST_AGREED_OID || kind_of_table(entry->table) != 'p') continue;
        if (query->operation == INSERT_OPERATION && entry->mode == WRITER_LOCK) continue; /* Its rows decide. */
        struct server_list *family = with_children(entry->table, true);
        EACH_CELL(member, family) check_table_locks(&(struct table_lock){member->oid, entry->mode}, false);
        SERVER(void (*)(void *), "list_free")(family);
    }
}

/* Which partitions the planner adds depends on the plans that a connection has cached. */
static bool is_added_partition(uint32_t table, const struct server_list *entries) {
    if (table < FIRST_AGREED_OID || !SERVER(bool (*)(uint32_t), "get_rel_relispartition")(table)) return false;
    uint32_t parent = SERVER(uint32_t (*)(uint32_t, bool), "get_partition_parent")(table, true);
    EACH_CELL(cell, entries) if (table_of_entry(cell->pointer) == parent) return true;
    return false;
}

static uint32_t table_named(const struct table_name *name) {
    return SERVER(uint32_t (*)(const void *, int, int, void *, void *), "RangeVarGetRelidExtended")(name, 0, MISSING_OK, NULL, NULL);
}

/* Views, the catalogs and all errors are left to the server. */
static bool can_proxy_hold(const struct server_list *names) {
    EACH_CELL(cell, names) {
        uint32_t table = table_named(cell->pointer), user = SERVER(uint32_t (*)(void), "GetUserId")();
        if (table < FIRST_AGREED_OID || (kind_of_table(table) != 'r' && kind_of_table(table) != 'p')) return false;
        int (*denies)(uint32_t, uint32_t, uint64_t) = SERVER(void *, "pg_class_aclcheck");
        if (denies(table, user, MAY_UPDATE_DELETE_OR_TRUNCATE) || denies(table, user, MAY_SELECT)) return false;
    }
    return true;
}

/* A query reports only the partitioned table that it names, so the proxy must know those above a locked partition. */
static void report_ancestors(uint32_t table, int mode) {
    enum { ABOVE_LOCKED_PARTITION = 0, LOWEST_MODE_AGAINST_WRITERS = 5 };
    while (mode >= LOWEST_MODE_AGAINST_WRITERS && SERVER(bool (*)(uint32_t), "get_rel_relispartition")(table)) {
        table = SERVER(uint32_t (*)(uint32_t, bool), "get_partition_parent")(table, true);
        take_table_lock(table, ABOVE_LOCKED_PARTITION, false, true);
    }
}

/* If the proxy holds the lock, the server takes only that of a query. */
static void lock_as_reader(EIGHT_WORDS) {
    const struct lock_statement *lock = utility_of(a)->statement;
    const struct server_list *names = lock->relations;
    bool is_in_proxy = step_tables.duty == 'h' && (int)d == TOP_LEVEL && !page->is_probe && can_proxy_hold(names);
    uint32_t first_lock = page->first_lock;
    if (is_in_proxy) {
        a = SERVER(long (*)(long), "copyObjectImpl")(a);
        ((struct lock_statement *)utility_of(a)->statement)->mode = ACCESS_SHARE_LOCK;
    }
    unlocked_utility(a, b, c, d, e, f, g, h);
    if (is_in_proxy) page->first_lock = first_lock;
    EACH_CELL(cell, names) {
        const struct table_name *name = cell->pointer;
        struct server_list *family = with_children(table_named(name), name->includes_children);
        EACH_CELL(member, family) take_table_lock(member->oid, lock->mode, lock->is_nowait, true);
        report_ancestors(table_named(name), lock->mode);
    }
}

/* ---- Hooks ---- */

static long on_locking_utility(EIGHT_WORDS) {
    if ((int)d == TOP_LEVEL) alteration = NOT_ALTERING;
    if (!table_duty()) return unlocked_utility(a, b, c, d, e, f, g, h);
    const char *tag = tag_of(a);
    bool locks = !strcmp(tag, "LOCK TABLE");
    if (locks && is_restricted()) return lock_as_reader(a, b, c, d, e, f, g, h), 0;
    bool is_nowait = locks && ((struct lock_statement *)utility_of(a)->statement)->is_nowait;
    struct copy_table_statement *copy = is_restricted() && !strcmp(tag, "COPY") ? utility_of(a)->statement : NULL;
    if (copy && copy->table) take_table_lock(table_named(copy->table), ACCESS_SHARE_LOCK, false, true);
    if ((int)d == TOP_LEVEL && !strcmp(tag, "ALTER TABLE")) alteration = ALTERING;
    unlocked_utility(a, b, c, d, e, f, g, h);
    if ((int)d == TOP_LEVEL) alteration = NOT_ALTERING;
    if (!is_listed(tag, "|BEGIN|START TRANSACTION|COMMIT|ROLLBACK|SAVEPOINT|RELEASE|")) check_writer_locks(is_nowait);
    return 0;
}

static long on_locking_query(EIGHT_WORDS) {
    unlocked_start(a, b, c, d, e, f, g, h);
    check_partition_locks((struct running_query *)a);
    check_writer_locks(false);
    const struct server_list *entries = is_restricted() && table_duty() ? ((struct running_query *)a)->executor->lists[2] : NULL;
    EACH_CELL(cell, entries) {
        uint32_t table = table_of_entry(cell->pointer);
        take_table_lock(table, ACCESS_SHARE_LOCK, false, !is_added_partition(table, entries));
    }
    return 0;
}

/* An INSERT locks a partition only when it has a row for it. */
static long on_locking_end(EIGHT_WORDS) {
    enum { SELECT_OPERATION = 1 };
    if (((struct running_query *)a)->operation != SELECT_OPERATION) check_writer_locks(false);
    return unlocked_end(a, b, c, d, e, f, g, h);
}

/* VACUUM commits by itself, and a transaction that has given way has taken its locks again in a replay. */
static void check_locks_at_commit(int event) {
    alteration = event == XACT_EVENT_PRE_COMMIT && alteration == ALTERING ? DETACHING : NOT_ALTERING;
    if (event == XACT_EVENT_PRE_COMMIT) check_writer_locks(false);
}

static void observe_table_locks(void) {
    unlocked_utility = chain_hook(EXPORTED("ProcessUtility_hook"), on_locking_utility, NULL);
    unlocked_start = chain_hook(EXPORTED("ExecutorStart_hook"), on_locking_query, NULL);
    unlocked_end = chain_hook(EXPORTED("ExecutorEnd_hook"), on_locking_end, NULL);
    SERVER(void (*)(void *, void *), "RegisterXactCallback")(check_locks_at_commit, NULL);
}
