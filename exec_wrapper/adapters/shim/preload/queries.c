/* What a client's statement means, according to the server that has parsed it; see `sql/row_order.py`.
 *
 * The hooks refuse the built-in objects that describe one replica, and report whether a statement leaves the order of
 * its rows open. The second follows from the query tree, because replicas may choose different plans. The layout of
 * that tree differs between versions of the server, so it is read in its text form.
 */

enum { PG_STATISTIC_OID = 2619, PG_STATISTIC_EXT_DATA_OID = 3429 };
enum { CMD_SELECT = 1, CMD_UPDATE = 2, CMD_DELETE = 4, RTE_SUBQUERY = 1, RTE_FUNCTION = 3, RTE_TABLEFUNC = 4, RTE_CTE = 6 };
enum { ACCESS_SHARE_LOCK = 1, CURSOR_OPT_FAST_PLAN = 0x100, COMPUTE_QUERY_ID_REGRESS = 3 };
/* Beyond these limits, rows keep the server's order. The text of a tree can be a hundred times that of its statement. */
enum { EXAMINED_BYTES_MAX = 1 << 20, EXAMINED_DEPTH_MAX = 64, ORDER_REPORT_BYTES = 256 };
enum row_source { FROM_TABLE = 1, FROM_CTE = 2, FROM_SORT = 4, FROM_SEQUENCE = 8, FROM_UNION_ALL = 16 };

/* The beginnings of the server's structures. */
struct error_context { struct error_context *previous; void *callback; };
struct query_head { int tag, command; };
struct plan_head { int tag, command; const char *query_id; };
struct execution_head { int command; struct plan_head *plan; };

static long (*inner_planner)(EIGHT_WORDS), (*inner_executor_run)(EIGHT_WORDS);
static long (*inner_object_access)(EIGHT_WORDS), (*inner_relation_info)(EIGHT_WORDS);

/* A function in any language pushes an error context while it runs a statement. */
static bool is_client_statement(void) {
    struct error_context *context = *SERVER(struct error_context **, "error_context_stack");
    while (context && (context->callback == on_postgresql_message || context->callback == SERVER(void *, "ParamsErrorCallback")))
        context = context->previous;
    return !context;
}

/* ── objects that describe one replica ── */

static void refuse_local_object(const char *name) {
    SERVER(bool (*)(int, const char *), "errstart")(ERROR_LEVEL, NULL);
    SERVER(int (*)(int), "errcode")(FEATURE_NOT_SUPPORTED);
    SERVER(int (*)(const char *, ...), "errmsg")("%s is not supported, because its result differs between replicas", name);
    SERVER(void (*)(const char *, int, const char *), "errfinish")("queries.c", 0, __func__);
}

static long check_function(EIGHT_WORDS) {
    static const char *const prefixes[] = {
        "pg_stat_", "txid_current", "txid_status", "pg_current_xact_id", "pg_current_snapshot", "pg_current_wal",
        "pg_conf_load_time", "pg_export_snapshot", "pg_relation_file", "setseed",
        "pg_blocking_pids", "pg_safe_snapshot_blocking_pids", NULL};
    if ((int)a == OAT_FUNCTION_EXECUTE && (uint32_t)c < FIRST_LOCAL_OID && is_client_statement()) {
        char *name = SERVER(char *(*)(uint32_t), "get_func_name")(c);
        if (name && !strcmp(name, "pg_lock_status")) refuse_local_object("pg_locks");
        if (page->revision < 2 && is_listed(name, "|pg_postmaster_start_time|")) refuse_local_object(name);
        for (const char *const *one = prefixes; name && *one; one++)
            if (!strncmp(name, *one, strlen(*one)) && !is_listed(name, "|pg_stat_get_activity|pg_stat_clear_snapshot|"))
                refuse_local_object(name);
        if (name) SERVER(void (*)(void *), "pfree")(name);
    }
    return inner_object_access ? inner_object_access(a, b, c, d, e, f, g, h) : 0;
}

static long check_relation(EIGHT_WORDS) {
    if (((uint32_t)b == PG_STATISTIC_OID || (uint32_t)b == PG_STATISTIC_EXT_DATA_OID) && is_client_statement())
        refuse_local_object("pg_stats");
    return inner_relation_info ? inner_relation_info(a, b, c, d, e, f, g, h) : 0;
}

/* ── the text of a tree: `{KIND :field value ...}`, `(item ...)` or `<>`. Names have their blanks and brackets escaped. ── */

static const char *tree_skip(const char *at) {
    for (int depth = 0; *(at += strcspn(at, depth ? "\\{}()" : "\\{}() ")); at++) {
        if (*at == '\\') at += !!at[1];
        else if (*at == '{' || *at == '(') depth++;
        else if (!depth--) break;
    }
    return at + (*at == ' ');
}

static const char *tree_field(const char *node, const char *name) {
    size_t size = strlen(name);
    if (*node == '{')
        for (const char *at = tree_skip(node + 1); *at == ':'; at = tree_skip(tree_skip(at)))
            if (!strncmp(at + 1, name, size) && at[size + 1] == ' ') return at + size + 2;
    return "<>";
}

static long tree_number(const char *node, const char *name) { return atol(tree_field(node, name)); }
static bool tree_has(const char *node, const char *name) { return strchr("t({", *tree_field(node, name)); }
static char *tree_text(void *tree) { return SERVER(char *(*)(void *), "nodeToString")(tree); }

#define FOR_EACH_NODE(item, node, name) \
    for (const char *item = tree_field(node, name) + 1; *item == '{'; item = tree_skip(item))

/* ── where rows get their order ── */

static int sources_of_query(const char *query, int depth);
static bool mixes_rows(const char *query);
static void *with_sorted_branches(void *tree, const char *query);

static int sources_of_view(uint32_t view, int depth) {
    void *relation = SERVER(void *(*)(uint32_t, int), "relation_open")(view, ACCESS_SHARE_LOCK);
    char *query = tree_text(SERVER(void *(*)(void *), "get_view_query")(relation));
    SERVER(void (*)(void *, int), "relation_close")(relation, ACCESS_SHARE_LOCK);
    int found = sources_of_query(query, depth + 1);
    return SERVER(void (*)(void *), "pfree")(query), found;
}

/* A system view promises no order. Up to version 15, its id is in the first entry of its own range table. */
static bool is_system_view(const char *entry) {
    const char *first = tree_field(tree_field(entry, "subquery"), "rtable") + 1;
    if (!tree_number(entry, "relid") && !tree_has(first, "inFromCl")) entry = first;
    return *tree_field(entry, "relkind") == 'v' && tree_number(entry, "relid") < FIRST_LOCAL_OID;
}

static int sources_of_entry(const char *entry, int depth) {
    switch (tree_number(entry, "rtekind")) {
    case RTE_SUBQUERY:
        return is_system_view(entry) ? FROM_TABLE : sources_of_query(tree_field(entry, "subquery"), depth + 1);
    case RTE_FUNCTION:
        FOR_EACH_NODE(function, entry, "functions") {
            const char *call = tree_field(function, "funcexpr");
            if (tree_has(call, "funcretset") || tree_has(call, "opretset")) return FROM_SEQUENCE;
        }
        return 0;
    case RTE_TABLEFUNC: return FROM_SEQUENCE;
    case RTE_CTE: return FROM_CTE;
    }
    switch (*tree_field(entry, "relkind")) {
    case 'r': case 'p': return FROM_TABLE;
    case 'f': return FROM_SEQUENCE;
    case 'm': case 'v': /* Only the query of a materialized view has views that are not expanded. */
        if (tree_has(entry, "inFromCl"))
            return FROM_TABLE | (sources_of_view(tree_number(entry, "relid"), depth) & FROM_SORT);
    }
    return 0;
}

static bool finds_rows(int command) { return command == CMD_SELECT || command == CMD_UPDATE || command == CMD_DELETE; }

static bool is_set(const char *query) { return tree_has(query, "setOperations") && !tree_has(tree_field(query, "setOperations"), "all"); }

/* Applications rely on a recursion's order of steps. If it only collects a set of keys for a join, the plan decides. */
static int sources_of_cte(const char *cte, bool is_joined, int depth) {
    const char *query = tree_field(cte, "ctequery");
    if (!tree_has(cte, "cterecursive")) return sources_of_query(query, depth + 1);
    return is_joined && is_set(query) ? 0 : FROM_SEQUENCE;
}

/* Subqueries in expressions yield no rows of the result. The caller handles the ORDER BY of the statement itself. */
static int sources_of_query(const char *query, int depth) {
    if (depth > EXAMINED_DEPTH_MAX || (depth && tree_has(query, "sortClause"))) return FROM_SORT;
    int found = tree_has(tree_field(query, "setOperations"), "all") ? FROM_UNION_ALL : 0;
    if (!finds_rows(tree_number(query, "commandType")) || tree_has(query, "hasTargetSRFs")) found |= FROM_SEQUENCE;
    if (tree_has(query, "hasWindowFuncs"))
        FOR_EACH_NODE(window, query, "windowClause") found |= tree_has(window, "orderClause") ? FROM_SORT : 0;
    FOR_EACH_NODE(entry, query, "rtable") found |= sources_of_entry(entry, depth);
    bool reads_table = found & FROM_TABLE;
    if (found & FROM_CTE) FOR_EACH_NODE(cte, query, "cteList") found |= sources_of_cte(cte, reads_table, depth);
    if (found & FROM_UNION_ALL && page->revision >= 2 && mixes_rows(query)) found &= ~FROM_UNION_ALL;
    return found;
}

/* Appends the columns of ORDER BY to a report. Returns false if the rows must keep the server's order. */
static bool describe_open_order(const char *query, char *report) {
    bool is_sorted = tree_has(query, "sortClause");
    int sources = sources_of_query(query, 0);
    if (sources & FROM_SORT && is_set(query)) sources = FROM_TABLE; /* Removing duplicates keeps no order. */
    if ((sources & ~FROM_CTE & ~(is_sorted ? FROM_UNION_ALL : 0)) != FROM_TABLE) return false;
    if (is_sorted) FOR_EACH_NODE(key, query, "sortClause") {
        long column = 0, wanted = tree_number(key, "tleSortGroupRef");
        FOR_EACH_NODE(target, query, "targetList")
            if (tree_number(target, "ressortgroupref") == wanted && !tree_has(target, "resjunk"))
                column = tree_number(target, "resno");
        if (!column || strlen(report) + 32 > ORDER_REPORT_BYTES) return false;
        sprintf(report + strlen(report), " %ld", column - 1);
    }
    return true;
}

/* A plan may be copied, cached and run much later, so its report lasts as long as the process. Few reports differ. */
static const char *lasting_report(const char *text) {
    static struct order_report { struct order_report *next; char text[]; } *reports;
    struct order_report *one = reports;
    while (one && strcmp(one->text, text)) one = one->next;
    if (!one) {
        void *memory = *SERVER(void **, "TopMemoryContext");
        one = SERVER(void *(*)(void *, size_t), "MemoryContextAlloc")(memory, sizeof *one + strlen(text) + 1);
        strcpy(one->text, text);
        one->next = reports, reports = one;
    }
    return one->text;
}

struct parameters;
static bool may_keep_plan(const char *text, const struct parameters *given);
static void *find_kept_plan(void *tree, const char *text, const struct parameters *given);
static struct kept_plan *begin_kept_plan(void *tree, const char *query, const char *text, const struct parameters *given);
static void keep_plan(struct kept_plan *kept, void *plan), watch_kept_plans(void);

/* The arguments are the tree, the statement's text, options and parameters. Without the last, the plan is generic. */
static long plan_with_order(EIGHT_WORDS) {
    char report[ORDER_REPORT_BYTES];
    bool is_clients = is_client_statement() && b, is_open = false, may_keep = is_clients && may_keep_plan((char *)b, (void *)d);
    struct plan_head *plan = may_keep ? find_kept_plan((void *)a, (char *)b, (void *)d) : NULL;
    if (plan) return (long)plan;
    strcpy(report, c & CURSOR_OPT_FAST_PLAN ? "cursor" : "open");
    bool has_order = is_clients && finds_rows(((struct query_head *)a)->command) &&
        strnlen((const char *)b, EXAMINED_BYTES_MAX) < EXAMINED_BYTES_MAX &&
        (((struct query_head *)a)->command == CMD_SELECT || strcasestr((const char *)b, "return")); /* In Turkish, I is not the capital of i. */
    char *query = has_order || may_keep ? tree_text((void *)a) : NULL; /* The planner changes the tree. */
    struct kept_plan *kept = may_keep ? begin_kept_plan((void *)a, query, (char *)b, (void *)d) : NULL;
    if (has_order) {
        is_open = tree_has(query, "canSetTag") && describe_open_order(query, report);
        if (!is_open && page->revision >= 2 && !(c & CURSOR_OPT_FAST_PLAN) && strstr(query, "{SETOPERATIONSTMT"))
            a = (long)with_sorted_branches((void *)a, query);
    }
    if (query) SERVER(void (*)(void *), "pfree")(query);
    plan = (struct plan_head *)inner_planner(a, b, c, kept ? 0 : d, e, f, g, h);
    plan->query_id = is_open ? lasting_report(report) : NULL;
    if (kept) keep_plan(kept, plan);
    return (long)plan;
}

/* The report is a notice with one field of its own kind, which no statement can raise. */
static long run_with_order(EIGHT_WORDS) {
    inner_executor_run(a, b, c, d, e, f, g, h);
    const char **portal = *SERVER(const char ***, "ActivePortal"); /* Its first field is its name. */
    if (portal && is_client_statement()) {
        char notice[2 * ORDER_REPORT_BYTES];
        snprintf(notice, sizeof notice, "O%s:%s", ((struct execution_head *)a)->plan->query_id ?: "keep", *portal);
        SERVER(void (*)(char, const char *), "pq_puttextmessage")('N', notice);
    }
    return 0;
}

static void name_cursors(void), show_sessions_of_proxy(void);

/* Follows `observe_sql_session`. Only the connections of clients have a lane. */
static void observe_sql_queries(void) {
    if (inner_planner || !self.lane_page) return;
    inner_planner = chain_hook(EXPORTED("planner_hook"), plan_with_order, EXPORTED("standard_planner"));
    inner_executor_run = chain_hook(EXPORTED("ExecutorRun_hook"), run_with_order, EXPORTED("standard_ExecutorRun"));
    inner_object_access = chain_hook(EXPORTED("object_access_hook"), check_function, NULL);
    inner_relation_info = chain_hook(EXPORTED("get_relation_info_hook"), check_relation, NULL);
    *SERVER(int *, "compute_query_id") = COMPUTE_QUERY_ID_REGRESS; /* EXPLAIN must not show `query_id`. */
    observe_channels();
    name_cursors();
    watch_kept_plans();
    show_sessions_of_proxy();
}
