/* Confines the code of SQL clients that runs in the store's session, such as the expression of an index.
 *
 * The server runs REINDEX, VACUUM and ANALYZE as the table's owner, in a security-restricted operation, and discards
 * the settings that their functions make. While `spare.confined_table` names a table, the same holds for the store's
 * queries. Only the privileges on their own tables are still those of the store. See
 * docs/internals/rules/postgresql.md, T10.
 */

enum { PG_PROC_OID = 1255, PROOWNER_COLUMN = 4, PROSECDEF_COLUMN = 11, RELOWNER_COLUMN = 6 };
enum { SECURITY_RESTRICTED_OPERATION = 2 };

static long (*unconfined_planner)(EIGHT_WORDS), (*unconfined_start)(EIGHT_WORDS), (*unconfined_run)(EIGHT_WORDS);
static long (*unconfined_utility)(EIGHT_WORDS), (*unconfined_access)(EIGHT_WORDS);

static bool is_store(void) { return *SERVER(int *, "SessionReplicationRole") == ROLE_REPLICA; }
static bool is_confined(void) { return is_store() && SERVER(bool (*)(void), "InSecurityRestrictedOperation")(); }

static uint32_t store_setting(const char *name) {
    const char *value = is_store() ? SERVER(char *(*)(const char *, bool, bool), "GetConfigOption")(name, true, false) : NULL;
    return value ? strtoul(value, NULL, 10) : 0;
}

static uint32_t catalog_value(uint32_t catalog, uint32_t object, short column) {
    int cache = SERVER(int (*)(uint32_t), "get_object_catcache_oid")(catalog);
    void *row = SERVER(void *(*)(int, long), "SearchSysCache1")(cache, object);
    if (!row) deny("an object that has been dropped");
    bool is_null;
    uint32_t value = SERVER(long (*)(int, void *, short, bool *), "SysCacheGetAttr")(cache, row, column, &is_null);
    return SERVER(void (*)(void *), "ReleaseSysCache")(row), value;
}

/* The role to which the current statement has yet to switch, or 0. */
static uint32_t pending_owner(void) {
    uint32_t table = is_confined() ? 0 : store_setting("spare.confined_table");
    return table ? catalog_value(PG_CLASS_OID, table, RELOWNER_COLUMN) : 0;
}

/* After an error, the rollback restores the user and the settings. */
static long call_confined(long (*call)(EIGHT_WORDS), EIGHT_WORDS) {
    uint32_t owner = pending_owner(), user;
    if (!owner) return call(a, b, c, d, e, f, g, h);
    int context, level = SERVER(int (*)(void), "NewGUCNestLevel")();
    SERVER(void (*)(uint32_t *, int *), "GetUserIdAndSecContext")(&user, &context);
    SERVER(void (*)(uint32_t, int), "SetUserIdAndSecContext")(owner, context | SECURITY_RESTRICTED_OPERATION);
    long result = call(a, b, c, d, e, f, g, h);
    SERVER(void (*)(bool, int), "AtEOXact_GUC")(false, level);
    SERVER(void (*)(uint32_t, int), "SetUserIdAndSecContext")(user, context);
    return result;
}

static long plan_confined(EIGHT_WORDS) { return call_confined(unconfined_planner, a, b, c, d, e, f, g, h); }
static long run_confined(EIGHT_WORDS) { return call_confined(unconfined_run, a, b, c, d, e, f, g, h); }

/* No trigger would log a write. A read-only transaction is not enough, because PostgreSQL 15 lets RESET undo that. */
static long start_confined(EIGHT_WORDS) {
    if (!is_confined()) return unconfined_start(a, b, c, d, e, f, g, h);
    bool *is_read_only = SERVER(bool *, "XactReadOnly"), was_read_only = *is_read_only;
    *is_read_only = true;
    long result = unconfined_start(a, b, c, d, e, f, g, h);
    return *is_read_only = was_read_only, result;
}

#define CONFINED(name) \
    static long confined_##name(void *call) { \
        if (is_confined()) refuse_write("a change of a sequence"); \
        return SERVER(long (*)(void *), #name)(call); }
CONFINED(nextval_oid) CONFINED(setval_oid) CONFINED(setval3_oid)

/* The server would still allow EXECUTE of the store's prepared statements, and commands that replace files. */
static long check_confined_command(EIGHT_WORDS) {
    if (is_confined() && !is_listed(tag_of(a), "|SET|RESET|SHOW|DO|CALL|")) deny("this command in the function of an index");
    return unconfined_utility(a, b, c, d, e, f, g, h);
}

static bool may_execute(uint32_t role, uint32_t function) {
    return SERVER(long (*)(void *, uint32_t, long, long, long), "DirectFunctionCall3Coll")(
        SERVER(void *, "has_function_privilege_id_id"), 0, role, function,
        SERVER(long (*)(const char *), "cstring_to_text")("execute"));
}

/* A superuser owns the functions of extensions. */
static bool is_clients_invoker_function(uint32_t function) {
    return function >= FIRST_AGREED_OID && !catalog_value(PG_PROC_OID, function, PROSECDEF_COLUMN) &&
           !SERVER(bool (*)(uint32_t), "superuser_arg")(catalog_value(PG_PROC_OID, function, PROOWNER_COLUMN));
}

/* The second case catches any statement of the store, or of its triggers, that reaches a client's code unconfined. */
static long check_call(EIGHT_WORDS) {
    if ((int)a == OAT_FUNCTION_EXECUTE && !is_local_oid(c) && is_superuser()) {
        uint32_t owner = pending_owner();
        if (owner && !may_execute(owner, c)) deny("a function of an index");
        if (!owner && is_clients_invoker_function(c)) deny("a client's function in a statement of a superuser");
    }
    return unconfined_access(a, b, c, d, e, f, g, h);
}

static void confine_clients(void) {
    unconfined_access = chain_hook(EXPORTED("object_access_hook"), check_call, NULL);
    replace_builtin(SEQUENCE_LAST_VALUE_OID, last_value_for_client);
    if (self.lane_page) return;
    unconfined_planner = chain_hook(EXPORTED("planner_hook"), plan_confined, NULL);
    unconfined_start = chain_hook(EXPORTED("ExecutorStart_hook"), start_confined, NULL);
    unconfined_run = chain_hook(EXPORTED("ExecutorRun_hook"), run_confined, EXPORTED("standard_ExecutorRun"));
    unconfined_utility = chain_hook(EXPORTED("ProcessUtility_hook"), check_confined_command, NULL);
    replace_builtin(NEXTVAL_OID, confined_nextval_oid);
    replace_builtin(SETVAL_OID, confined_setval_oid);
    replace_builtin(SETVAL3_OID, confined_setval3_oid);
}
