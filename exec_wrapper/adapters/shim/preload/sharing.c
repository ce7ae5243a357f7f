/* What lets the transactions of SQL clients be open at the same time; see docs/internals/rules/postgresql-concurrency.md.
 *
 * The structures are the first fields of the server's own, which are the same in PostgreSQL 15 to 17.
 */

/* These are statuses of requests.py. */
enum stop { BLOCKED = 'k', NEEDS_ALL = 'e', NEEDS_TURN = 't', LOCKED = 'l', POSTPONED = 'a', NEEDS_PIN = 'p', FAILED = 'f' };
enum { READ_COMMITTED = 1, ROW_EXCLUSIVE_LOCK = 3 };
enum { WAIT_FOR_RELATION = 0x03000000, WAIT_FOR_PAGE = 0x03000003, WAIT_CLASS = 0xff000000, LOCK_WAIT_ERROR = 2 };
enum { WAIT_FOR_BUFFER_PIN = 0x04000000 };
enum { ROW_OVERHEAD_BYTES = 32 };
enum { NOTE_ROW_OID = 3582, NOTE_LOCK_OID = 3584 }; /* Only pg_upgrade calls these functions; see install.sql. */
#define HIDDEN_RELEASE "RELEASE \"spare step\";" /* see writers.py */

struct snapshot { int type; uint32_t xmin, xmax, *running, count, *children; int child_count; bool has_overflowed; };
struct two_arguments { struct function_call call; long is_first_null, second; };
struct integer_array { int size, dimensions, offset, type, count, first_index, values[]; };

static long (*unshared_utility)(EIGHT_WORDS), (*unshared_start)(EIGHT_WORDS), (*unshared_run)(EIGHT_WORDS);
static long (*unshared_end)(EIGHT_WORDS);
static long nowait_query; /* the one that has set MET_NOWAIT */

/* ---- Stopping a step (C3, C6) ---- */

static void note_stop(enum stop reason) {
    report_timeouts(false);
    page->stop = page->stop ?: reason, page->was_refused = 1;
}

/* A function may catch the error, but can then neither run another statement nor commit. */
static void stop_step(enum stop reason) {
    note_stop(reason);
    SERVER(bool (*)(int, const char *), "errstart")(ERROR_LEVEL, NULL);
    SERVER(int (*)(int), "errcode")(QUERY_CANCELED);
    SERVER(int (*)(const char *, ...), "errmsg")("this step will be repeated");
    SERVER(void (*)(const char *, int, const char *), "errfinish")("sharing.c", 0, __func__);
}

static void name_holders(void) {
    const struct integer_array *found = SERVER(void *(*)(void *, uint32_t, long), "DirectFunctionCall1Coll")(
        SERVER(void *, "pg_blocking_pids"), 0, *SERVER(int *, "MyProcPid"));
    for (int at = 0; found->dimensions && at < found->count; at++) add_id(&page->holders, found->values[at]);
}

static bool cancel_wait(void) {
    *SERVER(volatile int *, "QueryCancelPending") = *SERVER(volatile int *, "InterruptPending") = true;
    SERVER(void (*)(void *), "SetLatch")(*SERVER(void **, "MyLatch"));
    return true;
}

/* A function that catches the adapter's interruption gets it again in its handler. */
static void repeat_interruption(int event) {
    if (event == SUBXACT_EVENT_ABORT && page->stop == FAILED && *SERVER(void **, "ActivePortal")) cancel_wait();
}

/* An index-only scan pins its page for as long as its cursor is idle. A vacuum would wait for that without a timeout.
 * Only `SqlSession.maintain` vacuums in a read-only transaction. */
static bool is_vacuum_blocked(void) {
    return **SERVER(uint32_t **, "my_wait_event_info") == WAIT_FOR_BUFFER_PIN && *SERVER(bool *, "XactReadOnly") &&
           *SERVER(int *, "SessionReplicationRole") == ROLE_REPLICA;
}

/* Called before a backend sleeps. Locks for extending a file, and those on pages, do not belong to a transaction. */
static bool cancels_lock_wait(void) {
    if (!unshared_start) return next_utility && is_vacuum_blocked() && cancel_wait();
    if (page->is_probe) report_timeouts(false); /* The engine stops a probe where it waits. */
    if (page->sharing != IN_ROUND) return false;
    uint32_t event = **SERVER(uint32_t **, "my_wait_event_info");
    if ((event & WAIT_CLASS) != WAIT_FOR_RELATION || (event > WAIT_FOR_RELATION && event <= WAIT_FOR_PAGE)) return false;
    if (page->names_holders && !page->stop) name_holders();
    note_stop(BLOCKED);
    return cancel_wait();
}

/* spare_note_row(image, table) returns the image. */
static long note_row(void *arguments) {
    const struct two_arguments *given = arguments;
    if (!self.lane_page || page->sharing == EXCLUSIVE) return given->call.first;
    page->logged_bytes += SERVER(size_t (*)(long), "toast_raw_datum_size")(given->call.first) + ROW_OVERHEAD_BYTES;
    if (page->logged_bytes > page->shared_bytes_max) stop_step(NEEDS_ALL);
    if (page->sharing == IN_ROUND && may_have_id(&page->unshared_tables, given->second)) stop_step(NEEDS_TURN);
    return given->call.first;
}

/* The adapter learns in which subtransaction each advisory lock is taken, and which of these are rolled back. */
static uint32_t last_locking;

static void report_subtransaction(char kind, uint32_t subtransaction) {
    char report[16];
    if (self.lane_page && page->revision >= 2) put_message('N', report, sprintf(report, "%%%c%u", kind, subtransaction));
}

static void release_advisory_locks(int event, uint32_t subtransaction) {
    if (event != SUBXACT_EVENT_ABORT || last_locking < subtransaction) return;
    report_subtransaction('-', subtransaction);
    last_locking = subtransaction - 1;
}

static void release_all_advisory_locks(int event) {
    if (event == XACT_EVENT_COMMIT || event == XACT_EVENT_ABORT) release_advisory_locks(SUBXACT_EVENT_ABORT, 1);
}

/* LOCK TABLE in a writer or in a management command. A reader reports its tables instead. */
static void note_lock_command(long statement) {
    if (((struct lock_statement *)utility_of(statement)->statement)->mode == ACCESS_SHARE_LOCK) return;
    note_use_by_command(LOCKS_SUBJECT);
    if (self.lane_page && page->revision >= 2) put_message('N', "!O", 2);
}

/* spare_note_lock(must_wait) */
static long note_advisory_lock(void *arguments) {
    note_use_by_command(LOCKS_SUBJECT);
    if (page->sharing == IN_ROUND && page->forbids_locks) stop_step(POSTPONED);
    if (page->sharing == IN_ROUND && ((struct function_call *)arguments)->first) stop_step(LOCKED);
    uint32_t subtransaction = SERVER(uint32_t (*)(void), "GetCurrentSubTransactionId")();
    if (subtransaction > last_locking) last_locking = subtransaction;
    report_subtransaction('+', subtransaction);
    return 0;
}

/* A portal is still running if a procedure commits. The rest of that step could not be repeated. */
static void check_commit(int event) {
    if (event != XACT_EVENT_PRE_COMMIT || page->sharing == EXCLUSIVE || is_restricted()) return;
    if (page->stop || *SERVER(void **, "ActivePortal")) stop_step(NEEDS_ALL);
}

static void check_shared_command(long statement) {
    static const char shared[] =
        "|BEGIN|START TRANSACTION|COMMIT|ROLLBACK|SAVEPOINT|RELEASE|SET|SET CONSTRAINTS|RESET|SHOW|DO|CALL|COPY|EXPLAIN"
        "|PREPARE|EXECUTE|DEALLOCATE|DEALLOCATE ALL|DECLARE CURSOR|FETCH|MOVE|CLOSE CURSOR|CLOSE CURSOR ALL|LOCK TABLE"
        "|LISTEN|UNLISTEN|NOTIFY|DISCARD PLANS|DISCARD SEQUENCES|";
    const char *tag = tag_of(statement);
    int mode = strcmp(tag, "LOCK TABLE") ? 0 : ((struct lock_statement *)utility_of(statement)->statement)->mode;
    bool defines = SERVER(int (*)(long), "GetCommandLogLevel")(statement) == LOGSTMT_DDL;
    if (page->stop || defines || !is_listed(tag, shared) || mode > ROW_EXCLUSIVE_LOCK) stop_step(NEEDS_ALL);
}

/* ---- Snapshots (C7) ---- */

/* Another connection keeps the rows of the page's snapshot. That lists no subtransactions, so the server looks them up. */
static void impose_snapshot(struct snapshot *snapshot) {
    if (!snapshot || !__atomic_load_n(&page->snapshot_xmax, __ATOMIC_ACQUIRE)) return;
    snapshot->xmin = *SERVER(uint32_t *, "TransactionXmin") = page->snapshot_xmin, snapshot->xmax = page->snapshot_xmax;
    snapshot->running = page->snapshot_running.ids, snapshot->count = page->snapshot_running.count;
    snapshot->child_count = 0, snapshot->has_overflowed = true;
}

static void impose_active_snapshot(void) {
    if (SERVER(bool (*)(void), "ActiveSnapshotSet")()) impose_snapshot(SERVER(void *(*)(void), "GetActiveSnapshot")());
}

/* ---- Sequences (C4) ---- */

struct memory_context { long traits[3]; struct memory_context *parent, *child, *previous, *next; char *name, *label; };
struct hash_table { void *methods[6]; struct memory_context *memory; char *name; long sizes[4]; };

/* No hook sees an identity column draw its value. But the server has a table of the sequences that a connection has used
 * since DISCARD SEQUENCES. It is not exported, and directly precedes the label of its memory context. */
static void report_sequences(void) {
    struct memory_context *memory = (*SERVER(struct memory_context **, "TopMemoryContext"))->child;
    while (memory && (!memory->label || *memory->label != 'S' || strcmp(memory->label, "Sequence values"))) memory = memory->next;
    if (!memory) return;
    struct hash_table *table = (struct hash_table *)memory->label - 1;
    if (table->memory != memory || table->name != memory->label) {
        page->sequences.count = IDS_MAX + 1;
        return;
    }
    long scan[8];
    SERVER(void (*)(void *, void *), "hash_seq_init")(scan, table);
    for (uint32_t *oid; (oid = SERVER(void *(*)(void *), "hash_seq_search")(scan));) add_id(&page->sequences, *oid);
}

/* That table lacks a sequence that a query only scans, perhaps through a view. */
static void note_scan(const struct relation *relation) {
    if (!relation || SERVER(char (*)(uint32_t), "get_rel_relkind")(relation->oid) != 'S') return;
    page->effects |= READ_SEQUENCE;
    if (page->sharing == IN_ROUND) add_id(&page->sequences, relation->oid);
}

/* ---- Hooks ---- */

/* A transaction that stays open must give the same results when it is rebuilt without those that have ended. */
static bool must_be_repeatable(void) { return page->sharing == IN_ROUND && page->forbids_commit; }

static void check_isolation(void) {
    if (must_be_repeatable() && *SERVER(int *, "XactIsoLevel") > READ_COMMITTED) stop_step(NEEDS_TURN);
}

static void check_latest(void) {
    if (page->reads_latest && *SERVER(int *, "XactIsoLevel") > READ_COMMITTED) stop_step(NEEDS_PIN);
}

/* The last savepoint of a step that can be undone is the hidden one, and DISCARD SEQUENCES follows its rollback. */
static void compare_cursors(const char *tag) {
    static uint64_t at_savepoint;
    if (!strcmp(tag, "SAVEPOINT")) at_savepoint = hash_cursors();
    if (!strcmp(tag, "DISCARD SEQUENCES")) page->has_moved_cursors = at_savepoint != hash_cursors();
}

static long on_shared_utility(EIGHT_WORDS) {
    const char *tag = tag_of(a);
    /* In a block it fails anyway, so it must not cost the transaction a replay. */
    if (!strcmp(tag, "DISCARD ALL")) SERVER(void (*)(bool, const char *), "PreventInTransactionBlock")(true, tag);
    if (page->sharing != EXCLUSIVE && !is_restricted()) check_shared_command(a);
    if (!strncmp(tag, "DISCARD", strlen("DISCARD"))) report_sequences();
    if (page->sharing == IN_ROUND) compare_cursors(tag);
    if (!strcmp(tag, "COPY")) page->has_read = true, check_latest();
    impose_active_snapshot();
    unshared_utility(a, b, c, d, e, f, g, h);
    if (!strcmp(tag, "RELEASE") && !strncmp((const char *)b, HIDDEN_RELEASE, strlen(HIDDEN_RELEASE)))
        stays_read_only = *SERVER(bool *, "XactReadOnly");
    return check_isolation(), 0;
}

static struct row_mark *lock_on(const struct executor *executor, unsigned table) {
    struct row_mark *mark = page->sharing == IN_ROUND && executor->marks ? executor->marks[table] : NULL;
    return mark && mark->strength ? mark : NULL;
}

static long on_shared_query(EIGHT_WORDS) {
    const struct running_query *query = (void *)a;
    if (page->stop) stop_step(page->stop);
    check_latest();
    impose_snapshot(query->snapshot), impose_active_snapshot();
    unshared_start(a, b, c, d, e, f, g, h);
    const struct executor *executor = query->executor;
    for (unsigned at = 0; at < executor->table_count; at++) {
        page->has_read |= !!executor->tables[at];
        note_scan(executor->tables[at]);
        struct row_mark *mark = lock_on(executor, at);
        if (!mark) continue;
        mark->step = page->generation;
        if (!must_be_repeatable()) continue;
        if (mark->wait_policy == LOCK_WAIT_ERROR && !(page->effects & MET_NOWAIT))
            page->effects |= MET_NOWAIT, nowait_query = a;
        mark->wait_policy = 0;
    }
    return 0;
}

/* A cursor of an earlier step may have an old version of a row. To lock or change that row, the server follows the links
 * to its later versions, which a rebuild does not restore. */
static long on_shared_run(EIGHT_WORDS) {
    const struct running_query *query = (void *)a;
    for (unsigned at = 0; at < query->executor->table_count; at++)
        if (lock_on(query->executor, at) && lock_on(query->executor, at)->step != page->generation) stop_step(NEEDS_TURN);
    if (page->sharing == IN_ROUND && page->cursor_count) /* A cursor reads a sequence only when it is fetched. */
        for (unsigned at = 0; at < query->executor->table_count; at++) note_scan(query->executor->tables[at]);
    if (page->sharing == IN_ROUND && page->cursor_count && strcasestr(query->text, "current")) {
        char *plan = tree_text(query->planned);
        if (strstr(plan, "{CURRENTOFEXPR")) stop_step(NEEDS_TURN);
        SERVER(void (*)(void *), "pfree")(plan);
    }
    return unshared_run(a, b, c, d, e, f, g, h);
}

/* NOWAIT does not apply to the later statements of its step. */
static long on_shared_end(EIGHT_WORDS) {
    if (a == nowait_query && must_be_repeatable() && !page->stop) page->effects &= ~MET_NOWAIT, nowait_query = 0;
    return unshared_end(a, b, c, d, e, f, g, h);
}

static void share_database(void) {
    replace_builtin(NOTE_ROW_OID, note_row);
    replace_builtin(NOTE_LOCK_OID, note_advisory_lock);
    if (!self.lane_page) return;
    unshared_utility = chain_hook(EXPORTED("ProcessUtility_hook"), on_shared_utility, NULL);
    unshared_start = chain_hook(EXPORTED("ExecutorStart_hook"), on_shared_query, NULL);
    unshared_run = chain_hook(EXPORTED("ExecutorRun_hook"), on_shared_run, EXPORTED("standard_ExecutorRun"));
    unshared_end = chain_hook(EXPORTED("ExecutorEnd_hook"), on_shared_end, EXPORTED("standard_ExecutorEnd"));
    SERVER(void (*)(void *, void *), "RegisterXactCallback")(check_commit, NULL);
    SERVER(void (*)(void *, void *), "RegisterXactCallback")(release_all_advisory_locks, NULL);
    SERVER(void (*)(void *, void *), "RegisterSubXactCallback")(release_advisory_locks, NULL);
    SERVER(void (*)(void *, void *), "RegisterSubXactCallback")(repeat_interruption, NULL);
}
