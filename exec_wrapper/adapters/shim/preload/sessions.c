/* What the statements of an SQL client do to its session: locks, cursors, settings and timeouts. The server reports
 * them, because a statement's text does not show what its functions and views do. See
 * docs/internals/rules/postgresql.md, T1.
 *
 * The structures are the first fields of the server's own, which are the same in PostgreSQL 15 to 17.
 */

enum { XACT_EVENT_COMMIT = 0, XACT_EVENT_ABORT = 2, SUBXACT_EVENT_ABORT = 2 };
enum { NEXTVAL_OID = 1574, SETVAL_OID = 1576, SETVAL3_OID = 1765 };
enum { STATEMENT_TIMEOUT = 0, EXPLAIN_ONLY = 1 };
/* The server leaves `step` to foreign tables, which no client can create. */
struct row_mark { void *relation; uint32_t ids[4]; int type, strength, wait_policy; short current[4]; uint64_t step; };
struct executor { int tag, direction; void *lists[3]; unsigned table_count; void **tables; struct row_mark **marks; };
struct running_query { int operation; void *planned, *text, *snapshot, *inputs[6]; struct executor *executor; };
struct lock_statement { int tag; void *relations; int mode; bool is_nowait; };
struct portal { const char *name, *statement; void *memory; };
struct prepare_statement { int tag; const char *name; };
struct prepared { char name[64]; struct { int magic; void *tree; char *text; int tag; uint32_t *types; int type_count; } *source; };
struct memory_callback { void (*call)(void *); void *argument, *next; };
struct setting { const char *name; int context, group; const char *description; };
struct builtin { uint32_t oid, traits; const char *name; void *call; };
struct output_methods { void *reset; int (*flush)(void); void *others[2]; int (*put)(char, const char *, size_t); void *put_without_blocking; };

static long (*inner_utility)(EIGHT_WORDS), (*inner_executor_start)(EIGHT_WORDS);
static int (*put_message)(char, const char *, size_t);
static int64_t real_ns(clockid_t clock);
static void report_sequences(void), report_digest(char kind), report_signature(const struct utility *utility);

/* ---- Timeouts ---- */

/* The server's timers would read a clock that stands still, and would end a connection that other sessions share. The
 * engine and the proxy keep the time instead, and `setitimer` in waits.c does nothing. */

/* A statement keeps the `statement_timeout` that it began with. After a refusal, the values of that moment stay. */
static void report_timeouts(bool is_between_statements) {
    static const char *const names[TIMEOUT_COUNT] = {
        "StatementTimeout", "LockTimeout", "IdleInTransactionSessionTimeout", "IdleSessionTimeout", "TransactionTimeout"};
    static const int *values[TIMEOUT_COUNT], unknown;
    if (page->was_refused) return;
    for (int at = !is_between_statements; at < TIMEOUT_COUNT; at++) {
        if (!values[at]) values[at] = EXPORTED(names[at]) ?: &unknown;
        page->timeouts_ms[at] = *values[at];
    }
    int64_t limit_ns = page->timeouts_ms[STATEMENT_TIMEOUT] * 1000000LL;
    if (is_between_statements) page->statement_deadline_ns = limit_ns ? real_ns(CLOCK_MONOTONIC) + limit_ns : 0;
}

/* ---- Locks and cursors ---- */

static void require_turn(bool is_nowait) {
    report_timeouts(false);
    if (is_nowait && !page->was_refused) page->effects |= MET_NOWAIT;
    note_refusal();
    refuse_write("a statement that needs the turn");
}

static void note_lock(void) {
    page->has_locked = true;
    if (!page->first_lock) page->first_lock = SERVER(uint32_t (*)(void), "GetCurrentSubTransactionId")();
}

static void release_all_locks(int event) {
    if (event == XACT_EVENT_COMMIT || event == XACT_EVENT_ABORT) page->first_lock = 0;
}

static void release_later_locks(int event, uint32_t subtransaction) {
    if (event == SUBXACT_EVENT_ABORT && page->first_lock >= subtransaction) page->first_lock = 0;
}

struct cursor { struct memory_callback on_close; const struct portal *portal; struct cursor *previous, *next; };
static struct cursor cursors = {.previous = &cursors, .next = &cursors};

static void forget_cursor(void *closed) {
    struct cursor *cursor = closed;
    cursor->previous->next = cursor->next, cursor->next->previous = cursor->previous;
    page->cursor_count--;
}

static void note_cursor(const struct portal *portal) {
    if (cursors.next->portal == portal) return; /* One of its functions runs a query. */
    struct cursor *cursor = SERVER(void *(*)(void *, size_t), "MemoryContextAlloc")(portal->memory, sizeof *cursor);
    *cursor = (struct cursor){{forget_cursor, cursor}, portal, &cursors, cursors.next};
    cursors.next->previous = cursor, cursors.next = cursor;
    SERVER(void (*)(void *, void *), "MemoryContextRegisterResetCallback")(portal->memory, &cursor->on_close);
    page->cursor_count++;
}

/* The proxy keeps the cursors WITH HOLD, so the server would let a function open another with such a name. */
static void report_cursors(void) {
    char report[80];
    for (struct cursor *one = cursors.next; one != &cursors && page->revision >= 2; one = one->next)
        if (*one->portal->name != '<') put_message('N', report, sprintf(report, "!P%.63s", one->portal->name));
}

/* A portal has its status and its position in about 210 bytes, which the server allocates as 256. */
static uint64_t hash_cursors(void) {
    uint64_t hash = 0;
    for (struct cursor *one = cursors.next; one != &cursors; one = one->next) {
        size_t size = 1UL << (63 - __builtin_clzl(SERVER(size_t (*)(const void *), "GetMemoryChunkSpace")(one->portal)));
        hash = SERVER(uint64_t (*)(const void *, int, uint64_t), "hash_bytes_extended")(one->portal, size, hash);
    }
    return hash;
}

/* The server remembers the whole query of a PREPARE, which may have others with the same name that have not run. */
static void trim_prepared_text(const struct utility *utility) {
    const char *name = ((struct prepare_statement *)utility->statement)->name;
    char *text = SERVER(struct prepared *(*)(const char *, bool), "FetchPreparedStatement")(name, true)->source->text;
    const char *start = text + (utility->location > 0 ? utility->location : 0);
    size_t size = utility->length > 0 ? strnlen(start, utility->length + strlen(";")) : strlen(start);
    memmove(text, start, size);
    text[size] = 0;
}

/* LOCK counts as a write, except in the mode that every query uses. */
static long on_client_utility(EIGHT_WORDS) {
    static const char without_tables[] = "|BEGIN|START TRANSACTION|COMMIT|ROLLBACK|SAVEPOINT|RELEASE|SET|RESET|SHOW|DO|CALL"
                                         "|EXECUTE|DEALLOCATE|DEALLOCATE ALL|DECLARE CURSOR|";
    const char *tag = tag_of(a);
    bool locks = !strcmp(tag, "LOCK TABLE");
    const struct lock_statement *lock = (void *)utility_of(a)->statement;
    bool writes = locks && (lock->mode > ACCESS_SHARE_LOCK || page->sharing == EXCLUSIVE);
    if (page->is_probe ? !is_listed(tag, without_tables) : writes && is_restricted()) require_turn(locks && lock->is_nowait);
    inner_utility(a, b, c, d, e, f, g, h);
    if (locks) note_lock();
    if (!strcmp(tag, "PREPARE")) trim_prepared_text(utility_of(a)), report_signature(utility_of(a));
    return 0;
}

static void stop_at_tables(void *planned) {
    char *plan = SERVER(char *(*)(void *), "nodeToString")(planned);
    for (const char *kind = plan; (kind = strstr(kind, " :relkind ")); kind++)
        if (strchr("rpmSf", kind[strlen(" :relkind ")])) require_turn(strstr(plan, " :waitPolicy 2"));
    SERVER(void (*)(void *), "pfree")(plan);
}

static long on_client_query(EIGHT_WORDS) {
    const struct running_query *query = (void *)a;
    const struct portal *portal = *SERVER(struct portal **, "ActivePortal");
    if (page->is_probe) stop_at_tables(query->planned);
    inner_executor_start(a, b, c, d, e, f, g, h);
    if (portal && *portal->name && (is_restricted() || page->sharing == IN_ROUND || page->revision >= 2)) note_cursor(portal);
    bool checks_foreign_key = SERVER(bool (*)(void), "InNoForceRLSOperation")();
    struct row_mark **marks = checks_foreign_key || b & EXPLAIN_ONLY ? NULL : query->executor->marks;
    for (unsigned at = 0; marks && at < query->executor->table_count; at++)
        if (marks[at] && marks[at]->strength) {
            if (is_restricted()) require_turn(false); /* The server lets a read lock the rows of a temporary table. */
            note_lock();
        }
    return 0;
}

/* ---- Settings and sequences ---- */

/* The server's hook for functions runs when an expression is prepared, and PL/pgSQL evaluates that many times.
 * Since its statement began, a read may have made its transaction writable: PostgreSQL 15 does not check a RESET. */
#define REPORTING(name, effect) \
    static long reporting_##name(void *call) { \
        if (effect != CHANGED_SESSION && is_restricted()) *SERVER(bool *, "XactReadOnly") = true; \
        return page->effects |= effect, SERVER(long (*)(void *), #name)(call); }
REPORTING(set_config_by_name, CHANGED_SESSION)
REPORTING(nextval_oid, DREW_VALUE) REPORTING(setval_oid, SET_VALUE) REPORTING(setval3_oid, SET_VALUE)

enum { SEQUENCE_LAST_VALUE_OID = 4032 };
struct function_call { void *function, *context, *result; uint32_t collation; bool is_null; short count; long first; };

/* The store's sequences look unused; see also privacy.c. An error would make the view pg_sequences fail as a whole. */
static long last_value_for_client(void *arguments) {
    struct function_call *call = arguments;
    long value = SERVER(long (*)(void *), "pg_sequence_last_value")(call);
    if ((uint32_t)call->first >= FIRST_AGREED_OID) page->effects |= READ_SEQUENCE;
    return (uint32_t)call->first < FIRST_AGREED_OID && !is_superuser() ? (call->is_null = true, 0) : value;
}

static void replace_constant(void **place, void *value) {
    void *start = (void *)((uintptr_t)place & -(uintptr_t)getpagesize());
    if (mprotect(start, 1, PROT_READ | PROT_WRITE)) abort();
    *place = value;
    mprotect(start, 1, PROT_READ);
}

static void replace_builtin(uint32_t oid, long (*call)(void *)) {
    struct builtin *entry = SERVER(struct builtin *, "fmgr_builtins") + SERVER(uint16_t *, "fmgr_builtin_oid_index")[oid];
    if (entry->oid != oid) abort();
    replace_constant(&entry->call, call);
}

/* No query can list the custom settings, and none can remove one. See `Backend.custom_settings`. */
static void report_custom_settings(void) {
    static int known_count, known_custom_count;
    int count = -1, custom_count = 0;
    struct setting **all = SERVER(struct setting **(*)(int *), "get_guc_variables")(&count);
    bool is_copy = count >= 0; /* from PostgreSQL 16 on */
    if (!is_copy) count = SERVER(int (*)(void), "GetNumConfigOptions")();
    for (int at = 0; count != known_count && at < count; at++)
        if (!strcmp(all[at]->description ?: "", "GUC placeholder variable"))
            custom_count++, put_message('=', all[at]->name, strlen(all[at]->name));
    if (custom_count > known_custom_count)
        page->effects |= CHANGED_SESSION, page->is_irreversible = true, known_custom_count = custom_count;
    known_count = count;
    if (is_copy) SERVER(void (*)(void *), "pfree")(all);
}

/* A DEFERRABLE query would wait for the open writer, whose commit may be queued behind it. Its snapshot is safe without
 * that, because serializable writers never overlap. The settings get variables that only SET and SHOW use. */
static bool is_deferrable, is_deferrable_by_default;

static void move_setting(bool *former, bool *own, const char *name) {
    enum { SETTING_WORDS_MAX = 32 };
    int count = -1;
    struct setting **all = SERVER(struct setting **(*)(int *), "get_guc_variables")(&count);
    while (strcmp((*all)->name, name)) all++;
    bool **word = (bool **)*all;
    while (*word != former)
        if (++word == (bool **)*all + SETTING_WORDS_MAX) abort();
    *word = own, *own = *former, *former = false;
}

static void reset_deferrable(void) {
    if (!SERVER(bool (*)(void), "IsTransactionOrTransactionBlock")()) is_deferrable = is_deferrable_by_default;
}

/* ---- Installation ---- */

static int (*flush_output)(void);
static char last_kind;
static bool stays_read_only; /* Releasing a savepoint restores the access mode, which a hidden one must not do (C3). */

static bool has_unread_input(void) {
    static ssize_t (*remaining)(void);
    static bool (*has_data)(void); /* up to PostgreSQL 16 */
    if (!remaining && !has_data) remaining = EXPORTED("pq_buffer_remaining_data"), has_data = EXPORTED("pq_buffer_has_data");
    return remaining ? remaining() > 0 : has_data && has_data();
}

/* If another statement has arrived, the replies wait for it. Each would otherwise wake the adapter. */
static int on_flush(void) {
    int next = last_kind == 'Z' && has_unread_input() ? SERVER(int (*)(void), "pq_peekbyte")() : 0;
    last_kind = 0;
    return next == 'Q' || next == 'P' ? 0 : flush_output();
}

static int on_message(char kind, const char *body, size_t size) {
    last_kind = kind;
    report_digest(kind);
    if (kind == 'C' || kind == 'Z') reset_deferrable();
    if (stays_read_only && kind == 'C') *SERVER(bool *, "XactReadOnly") = true, stays_read_only = false;
    if (kind == 'Z') report_custom_settings(), report_sequences(), report_cursors();
    if (kind != 'D' && kind != 'd') report_timeouts(strchr("CsIZ", kind));
    return put_message(kind, body, size);
}

/* For a connection of the engine, before its first statement. */
static void observe_client(void) {
    static struct output_methods methods;
    struct output_methods **installed = EXPORTED("PqCommMethods");
    methods = **installed, *installed = &methods;
    put_message = methods.put, methods.put = on_message;
    flush_output = methods.flush, methods.flush = on_flush;
    REAL(setitimer)(ITIMER_REAL, &(struct itimerval){0}, NULL);
    inner_utility = chain_hook(EXPORTED("ProcessUtility_hook"), on_client_utility, NULL);
    inner_executor_start = chain_hook(EXPORTED("ExecutorStart_hook"), on_client_query, NULL);
    SERVER(void (*)(void *, void *), "RegisterXactCallback")(release_all_locks, NULL);
    SERVER(void (*)(void *, void *), "RegisterSubXactCallback")(release_later_locks, NULL);
    replace_builtin(SET_CONFIG_OID, reporting_set_config_by_name);
    replace_builtin(NEXTVAL_OID, reporting_nextval_oid);
    replace_builtin(SETVAL_OID, reporting_setval_oid);
    replace_builtin(SETVAL3_OID, reporting_setval3_oid);
    move_setting(EXPORTED("XactDeferrable"), &is_deferrable, "transaction_deferrable");
    move_setting(EXPORTED("DefaultXactDeferrable"), &is_deferrable_by_default, "default_transaction_deferrable");
    is_deferrable = is_deferrable_by_default;
    page->first_lock = page->cursor_count = page->is_probe = page->was_refused = 0;
    report_timeouts(true);
}
