/* Adds to a statement's digest what it has computed without showing it or writing it into a row: settings, prepared
 * statements and definitions. See digests.c.
 */

enum { SUBXACT_EVENT_COMMIT = 1, SUBCOMMAND = 3 };
struct set_statement { int tag, kind; const char *name; void *values; bool is_local; };
struct assignment { struct assignment *earlier; uint64_t key, hash; int level; char name[]; };

static long (*undigested_utility)(EIGHT_WORDS), (*undigested_start)(EIGHT_WORDS);
static struct assignment *assignments; /* of this statement, the latest first */
static uint64_t defining_statement = -1;

/* ---- Settings. Only the last assignment counts, because the plan decides how often a function is called. ---- */

/* Keeps the latest assignment of each level of subtransactions, or only `latest`. */
static void drop_overridden(struct assignment *latest, bool in_all_levels) {
    int level = latest->level;
    for (struct assignment **link = &latest->earlier, *one; (one = *link);) {
        if (one->key == latest->key && (in_all_levels || one->level == level)) {
            *link = one->earlier;
            free(one);
            continue;
        }
        if (one->key == latest->key) level = one->level;
        link = &one->earlier;
    }
}

static void note_assignment(const char *name, const char *value, bool is_local) {
    struct assignment *added = malloc(sizeof *added + strlen(name) + 1);
    if (!added) abort();
    uint64_t key = hash_value(name, 2 + is_local);
    *added = (struct assignment){assignments, key, hash_value(value, key), SERVER(int (*)(void), "GetCurrentTransactionNestLevel")()};
    strcpy(added->name, name);
    drop_overridden(assignments = added, false);
}

static void drop_latest_assignment(void) {
    struct assignment *latest = assignments;
    assignments = latest->earlier;
    free(latest);
}

static void end_assignments(int event) {
    int level = SERVER(int (*)(void), "GetCurrentTransactionNestLevel")();
    while (event == SUBXACT_EVENT_ABORT && assignments && assignments->level >= level) drop_latest_assignment();
    if (event == SUBXACT_EVENT_COMMIT)
        for (struct assignment *one = assignments; one && one->level >= level; one = one->earlier) one->level--;
}

/* The present value counts too, because a function's SET clause restores an earlier one. A read has its own access mode. */
static void add_assignments(void) {
    for (; assignments; drop_latest_assignment()) {
        drop_overridden(assignments, true);
        const char *name = assignments->name, *(*value_of)(const char *, bool, bool) = SERVER(void *, "GetConfigOption");
        statement_digest += hash_value(strcasestr(name, "transaction_read_only") ? NULL : value_of(name, true, false), assignments->hash);
    }
}

static long digest_set_config(void *call) {
    long result = reporting_set_config_by_name(call);
    const struct argument *given = arguments_of(call);
    char *(*to_string)(long) = SERVER(void *, "text_to_cstring");
    note_assignment(to_string(given[0].value), given[1].is_null ? NULL : to_string(given[1].value), !given[2].is_null && given[2].value);
    return result;
}

/* ---- Commands. The transcript has the text of the client's own, but a function may choose or build others. ---- */

static long digest_utility(EIGHT_WORDS) {
    const char *tag = tag_of(a);
    if ((int)d == TOP_LEVEL && is_listed(tag, "|CREATE TABLE|ALTER TABLE|")) defining_statement = statement_number;
    if ((int)d == TOP_LEVEL || (int)d == SUBCOMMAND || is_superuser()) return undigested_utility(a, b, c, d, e, f, g, h);
    bool defines = SERVER(int (*)(long), "GetCommandLogLevel")(a) == LOGSTMT_DDL;
    undigested_utility(a, b, c, d, e, f, g, h);
    if (is_listed(tag, "|SET|RESET|")) {
        const struct set_statement *set = utility_of(a)->statement;
        note_assignment(set->name ?: "all", (const char *)b, set->is_local);
    } else if (is_listed(tag, "|PREPARE|DEALLOCATE|DEALLOCATE ALL|")) {
        statement_digest += hash_value((const char *)b, 0);
    } else if (defines || is_listed(tag, "|TRUNCATE TABLE|DISCARD TEMP|")) {
        require_same_state();
    }
    return 0;
}

/* The default of a new column and the bounds of a partition are computed once, and stored in the catalogs. */
static long digest_query(EIGHT_WORDS) {
    if (defining_statement == statement_number && !is_superuser()) require_same_state();
    return undigested_start(a, b, c, d, e, f, g, h);
}

static void digest_hidden_effects(void) {
    replace_builtin(SET_CONFIG_OID, digest_set_config);
    undigested_utility = chain_hook(EXPORTED("ProcessUtility_hook"), digest_utility, NULL);
    undigested_start = chain_hook(EXPORTED("ExecutorStart_hook"), digest_query, NULL);
    SERVER(void (*)(void *, void *), "RegisterSubXactCallback")(end_assignments, NULL);
}
