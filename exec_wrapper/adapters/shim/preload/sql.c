/* A PostgreSQL that serves SQL clients (SPARE_SHIM_SQL); see the package `sql`.
 *
 * The server has one counter for object ids, file numbers and large values, so its position depends on a replica's
 * history. While a client's statement defines objects, the counter is therefore exchanged for one that is part of the
 * replicated state. The hooks also report what a statement has touched, and keep a tentative step from committing.
 */

#define FIRST_LOCAL_OID 16384
#define FIRST_AGREED_OID 1000000000
enum { LOGSTMT_DDL = 1, ROLE_REPLICA = 1, OAT_FUNCTION_EXECUTE = 4, XACT_EVENT_PRE_COMMIT = 5 };
enum { PG_CLASS_OID = 1259, SET_CONFIG_OID = 2078, READ_FILE_OID = 3293 };
enum effect {
    CHANGED_SESSION = 1, COMMITTED = 2, READ_CONTEXT = 4, MARKED_TEMPORARY = 8, DREW_VALUE = 16, SET_VALUE = 32,
    MET_NOWAIT = 64, READ_SEQUENCE = 128
};
enum subject { LOCKS_SUBJECT, CHANNELS_SUBJECT }; /* see protocol/sql/owners.py */
enum { ERROR_LEVEL = 21, FEATURE_NOT_SUPPORTED = ('A' - '0') << 6 };

#define SERVER(type, name) ({ \
    static void *found; \
    if (!found) found = EXPORTED(name); \
    (__typeof__(type))found; })

static long (*next_utility)(EIGHT_WORDS), (*next_planner)(EIGHT_WORDS), (*next_executor_start)(EIGHT_WORDS);
static uint32_t *oid_counter, local_oid;
static unsigned pg_class_plans;

static uint32_t temporary_schema(void);
static void use_temporary_schema(uint32_t schema);
static void define_objects(EIGHT_WORDS);
static void mark_temporary(void);
static void observe_client(void);
static void share_database(void);
static void note_lock_command(long statement);
static void observe_table_locks(void);
static void protect_store(void);
static void confine_clients(void);
static void allow_appending(void);
static void digest_writes(void);
static void observe_channels(void);
static void watch_catalogs(void);
static void break_ties(void);
static long on_executor_start(EIGHT_WORDS);

static void refuse_write(const char *what) {
    *SERVER(bool *, "XactReadOnly") = true;
    SERVER(void (*)(const char *), "PreventCommandIfReadOnly")(what);
}

static void note_use_by_command(enum subject subject) {
    if (!self.lane_page && page->revision >= 2) page->command_uses |= 1 << subject;
}

static bool is_listed(const char *tag, const char *list) {
    size_t size = tag ? strlen(tag) : 0;
    for (const char *at = list; size && (at = strstr(at + 1, tag));)
        if (at[-1] == '|' && at[size] == '|') return true;
    return false;
}

static const char *tag_of(long statement) {
    return SERVER(const char *(*)(int), "GetCommandTagName")(SERVER(int (*)(long), "CreateCommandTag")(statement));
}

static void run_with_agreed_oids(EIGHT_WORDS) {
    sigjmp_buf on_error, **handler = SERVER(sigjmp_buf **, "PG_exception_stack"), *outer = *handler;
    volatile bool has_failed = true;
    local_oid = *oid_counter;
    *oid_counter = process_page->next_oid ?: FIRST_AGREED_OID;
    if (!sigsetjmp(on_error, 0)) {
        *handler = &on_error;
        define_objects(a, b, c, d, e, f, g, h);
        has_failed = false;
    }
    *handler = outer;
    process_page->next_oid = *oid_counter;
    *oid_counter = local_oid, local_oid = 0;
    if (has_failed) SERVER(void (*)(void), "pg_re_throw")();
}

static long on_utility(EIGHT_WORDS) {
    if (*SERVER(int *, "SessionReplicationRole") == ROLE_REPLICA) { /* the store, which never runs beside a writer */
        if (*oid_counter >= FIRST_AGREED_OID / 2) *oid_counter = FIRST_LOCAL_OID;
        return next_utility(a, b, c, d, e, f, g, h);
    }
    const char *tag = tag_of(a);
    bool defines = SERVER(int (*)(long), "GetCommandLogLevel")(a) == LOGSTMT_DDL;
    /* Any other REINDEX only replaces files, perhaps those of the system catalogs, which must have local numbers. */
    defines |= is_listed(tag, "|REINDEX|") && strcasestr((const char *)b, "concurrently");
    if (is_listed(tag, "|SET|RESET|PREPARE|DEALLOCATE|DEALLOCATE ALL|DISCARD ALL|DECLARE CURSOR|LISTEN|"))
        page->effects |= CHANGED_SESSION;
    if (is_listed(tag, "|PREPARE|DEALLOCATE|DEALLOCATE ALL|DISCARD ALL|")) page->is_irreversible = page->has_prepared = true;
    /* The server allows it in a read, whose lock the store's own vacuum would then wait for. */
    if (page->revision >= 2 && is_restricted() && is_listed(tag, "|ANALYZE|")) refuse_write(tag);
    if (is_listed(tag, "|LOCK TABLE|")) note_lock_command(a);
    bool drops_temporary = is_listed(tag, "|DISCARD ALL|DISCARD TEMP|") && temporary_schema() >= FIRST_AGREED_OID;
    if (defines || drops_temporary || is_listed(tag, "|TRUNCATE TABLE|VACUUM|REINDEX|")) {
        if (is_restricted()) refuse_write(tag);
        process_page->has_changed_catalog = 1;
    }
    if (is_listed(tag, "|DO|CALL|COPY|EXECUTE|FETCH|MOVE|")) mark_temporary();
    if (!defines) return next_utility(a, b, c, d, e, f, g, h);
    return (local_oid ? define_objects : run_with_agreed_oids)(a, b, c, d, e, f, g, h), 0;
}

static void on_planned_relation(void *planner, uint32_t relation) { pg_class_plans += relation == PG_CLASS_OID; }

/* Searches the text of a plan for the columns that it reads from pg_class. `relfilenode` is 15, and `*` has them all. */
static bool names_relfilenode(const char *plan) {
    while ((plan = strstr(plan, ":relid 1259 "))) {
        const char *next = strstr(++plan, ":relid "), *columns = strstr(plan, ":selectedCols (b");
        if (!columns || (next && next < columns)) continue;
        size_t size = strcspn(columns, ")");
        if (memmem(columns, size, " 15", 3) && !memmem(columns, size, " 8 9 10 11 12 13 14 15 16 17 18 ", 32)) return true;
    }
    return false;
}

/* Each replica numbers its own files, so a stored number would be wrong as soon as another replica serves the client. */
static long on_planner(EIGHT_WORDS) {
    unsigned earlier = pg_class_plans;
    long plan = next_planner(a, b, c, d, e, f, g, h);
    if (self.lane_page && pg_class_plans != earlier && names_relfilenode(SERVER(char *(*)(long), "nodeToString")(plan))) {
        SERVER(bool (*)(int, const char *), "errstart")(ERROR_LEVEL, NULL);
        SERVER(int (*)(int), "errcode")(FEATURE_NOT_SUPPORTED);
        SERVER(int (*)(const char *, ...), "errmsg")("relfilenode is not supported, because it differs between replicas");
        SERVER(void (*)(const char *, int, const char *), "errfinish")("sql.c", 0, __func__);
    }
    return plan;
}

static void on_object_access(int access, uint32_t class, uint32_t object) {
    if (access != OAT_FUNCTION_EXECUTE) return;
    if (object == READ_FILE_OID) page->effects |= READ_CONTEXT; /* see spare_context in install.sql */
    char *name = object >= FIRST_AGREED_OID ? SERVER(char *(*)(uint32_t), "get_func_name")(object) : NULL;
    if (object == SET_CONFIG_OID || (name && !strcmp(name, "set_limit"))) /* of pg_trgm */
        page->effects |= CHANGED_SESSION;
    if (name) SERVER(void (*)(void *), "pfree")(name);
}

static void on_transaction(int event) {
    if (event != XACT_EVENT_PRE_COMMIT || !SERVER(uint32_t (*)(void), "GetTopTransactionIdIfAny")()) return;
    if (page->forbids_commit) refuse_write("COMMIT");
    page->effects |= COMMITTED;
}

static void *chain_hook(void **hook, void *own, void *standard) {
    void *next = *hook ?: standard;
    return *hook = own, next;
}

/* A backend calls this whenever it sends, so for the first time before its first statement. */
static void observe_sql_session(void) {
    if (!next_utility) {
        oid_counter = *(uint32_t **)(EXPORTED("TransamVariables") ?: EXPORTED("ShmemVariableCache"));
        next_utility = chain_hook(EXPORTED("ProcessUtility_hook"), on_utility, EXPORTED("standard_ProcessUtility"));
        next_planner = chain_hook(EXPORTED("planner_hook"), on_planner, EXPORTED("standard_planner"));
        next_executor_start =
            chain_hook(EXPORTED("ExecutorStart_hook"), on_executor_start, EXPORTED("standard_ExecutorStart"));
        *(void **)EXPORTED("get_relation_info_hook") = on_planned_relation;
        *(void **)EXPORTED("object_access_hook") = on_object_access;
        SERVER(void (*)(void *, void *), "RegisterXactCallback")(on_transaction, NULL);
        if (self.lane_page) use_temporary_schema(page->temporary_schema), observe_client(), digest_writes();
        else allow_appending();
        if (!self.lane_page && page->revision >= 2) observe_channels();
        share_database();
        if (self.lane_page) observe_table_locks();
        protect_store();
        watch_catalogs();
        confine_clients();
        break_ties();
    }
    page->temporary_schema = temporary_schema();
    page->isolation = *SERVER(int *, "XactIsoLevel");
}
