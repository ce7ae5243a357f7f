/* Breaks the ties in the query that fills a materialized view, by adding the view's columns to its ORDER BY.
 *
 * The replicas vote on the order of a view that does not store its sort keys; see sql/view_order.py. Ties would be in
 * the order of each replica's files. The query is changed in its text form; see queries.c.
 *
 * The branches of a UNION ALL are sorted in the same way. Sorting the whole result would mix them.
 */

/* The server's own references count from 1, and a query has at most 1,664 columns. */
enum { FIRST_ADDED_REFERENCE = 2000 };
enum { LIMIT_OPTION_WITH_TIES = 1 };
struct text_buffer { char *data; };
#define APPEND SERVER(void (*)(struct text_buffer *, const char *, ...), "appendStringInfo")

static long (*tied_planner)(EIGHT_WORDS), (*tied_utility)(EIGHT_WORDS);
static long filling_text; /* The planner gets the same address for the view's query, and others for those of functions. */

static struct text_buffer *new_text(void) { return SERVER(void *(*)(void), "makeStringInfo")(); }
static void *tree_of(const char *text) { return SERVER(void *(*)(const char *), "stringToNode")(text); }
static int tree_size(const char *node) { return tree_skip(node) - node; }

static int tree_count(const char *node, const char *name) {
    int count = 0;
    FOR_EACH_NODE(item, node, name) count++;
    return count;
}

static bool mentions(const char *text, size_t size, const char *field, long number) {
    char wanted[64];
    return memmem(text, size, wanted, snprintf(wanted, sizeof wanted, " :%s %ld ", field, number));
}

static bool has_key(const struct text_buffer *keys, long reference) {
    return mentions(keys->data, strlen(keys->data), "tleSortGroupRef", reference);
}

static void copy_keys(struct text_buffer *keys, const char *node, const char *name) {
    FOR_EACH_NODE(key, node, name)
        if (!has_key(keys, tree_number(key, "tleSortGroupRef"))) APPEND(keys, "%.*s ", tree_size(key), key);
}

/* Returns the only view or subquery that a query reads, if any. `scope` is the nearest query with a WITH. */
static const char *only_source(const char *query, const char *scope) {
    const char *from = tree_field(query, "jointree"), *source = tree_field(from, "fromlist") + 1;
    if (tree_count(from, "fromlist") != 1 || strncmp(source, "{RANGETBLREF ", 13)) return NULL;
    long index = tree_number(source, "rtindex");
    FOR_EACH_NODE(entry, query, "rtable") {
        if (--index) continue;
        if (tree_has(entry, "subquery")) return tree_field(entry, "subquery");
        const char *name = tree_field(entry, "ctename");
        FOR_EACH_NODE(cte, scope, "cteList")
            if (!strncmp(tree_field(cte, "ctename"), name, tree_size(name))) return tree_field(cte, "ctequery");
    }
    return NULL;
}

/* Finds the query that sorts, like `keys_of` in sql/view_order.py, and the columns of the query that reads it. */
static const char *sorting_query(const char *query, struct text_buffer *keys, const char **outer_columns) {
    const char *scope = query;
    for (int depth = 0; query && depth <= EXAMINED_DEPTH_MAX; depth++) {
        /* A further key would change the meaning of DISTINCT ON, or of FETCH ... WITH TIES. */
        if (tree_count(query, "distinctClause") > tree_count(query, "sortClause")) return NULL;
        if (tree_number(query, "limitOption") == LIMIT_OPTION_WITH_TIES) return NULL;
        if (tree_has(query, "sortClause")) return copy_keys(keys, query, "sortClause"), query;
        if (tree_has(query, "hasWindowFuncs")) {
            const char *window = tree_field(query, "windowClause") + 1;
            if (tree_count(query, "windowClause") != 1 || !tree_has(window, "orderClause")) return NULL;
            return copy_keys(keys, window, "partitionClause"), copy_keys(keys, window, "orderClause"), query;
        }
        if (tree_has(query, "hasAggs") || tree_has(query, "groupClause")) return NULL;
        if (tree_has(query, "cteList")) scope = query;
        *outer_columns = tree_field(query, "targetList");
        query = only_source(query, scope);
    }
    return NULL;
}

/* The server computes some columns only after the sort, and a query may rely on that. They cannot be keys. */
static bool add_key(struct text_buffer *keys, const char *text, long reference, bool has_limit) {
    void *value = tree_of(text);
    if (SERVER(bool (*)(void *), "contain_volatile_functions")(value) || SERVER(bool (*)(void *), "expression_returns_set")(value) ||
        (has_limit && strncmp(text, "{VAR ", 5))) return false;
    uint32_t type = SERVER(uint32_t (*)(void *), "exprType")(value), less, equal;
    bool can_hash;
    SERVER(void (*)(uint32_t, bool, bool, bool, uint32_t *, uint32_t *, uint32_t *, bool *), "get_sort_group_operators")(
        type, false, false, false, &less, &equal, NULL, &can_hash);
    bool has_collation = SERVER(uint32_t (*)(void *), "exprCollation")(value);
    if (!less || !equal || SERVER(char (*)(uint32_t), "get_typtype")(type) == 'p' ||
        (SERVER(bool (*)(uint32_t), "type_is_collatable")(type) && !has_collation)) return false;
    APPEND(keys, "{SORTGROUPCLAUSE :tleSortGroupRef %ld :eqop %u :sortop %u :nulls_first false :hashable %s} ", reference,
           equal, less, can_hash ? "true" : "false");
    return true;
}

static void *without_ties(void *tree) {
    struct text_buffer *keys = new_text(), *changed = new_text();
    const char *rest = tree_text(tree), *outer = NULL, *query = sorting_query(rest, keys, &outer);
    if (!query) return tree;
    bool may_lose_keys = outer;
    FOR_EACH_NODE(target, query, "targetList") {
        const char *field = tree_field(target, "ressortgroupref");
        long column = tree_number(target, "resno"), reference = atol(field) ?: FIRST_ADDED_REFERENCE + column;
        bool is_used = !tree_has(target, "resjunk") && (!outer || mentions(outer, tree_size(outer), "varattno", column));
        if (has_key(keys, reference)) {
            may_lose_keys |= !is_used;
        } else if (is_used && add_key(keys, tree_field(target, "expr"), reference, tree_has(query, "limitCount"))) {
            APPEND(changed, "%.*s%ld ", (int)(field - rest), rest, reference);
            rest = tree_skip(field);
        }
    }
    const char *field = tree_field(query, "sortClause");
    APPEND(changed, "%.*s(%s) %s", (int)(field - rest), rest, keys->data, tree_skip(field));
    return may_lose_keys ? tree_of(changed->data) : tree;
}

/* Whether a query joins or groups rows, so that the plan decides their order. */
static bool mixes_rows(const char *query) {
    const char *from = tree_field(query, "jointree");
    return tree_count(from, "fromlist") > 1 || !strncmp(tree_field(from, "fromlist"), "({JOINEXPR ", 11) ||
           tree_has(query, "groupClause") || tree_has(query, "distinctClause") || is_set(query);
}

/* These two copy the text from `rest` to `changed` as far as they change it, and return the new rest. An outer query
 * may leave columns unused, and those must not be computed. */
static const char *sort_branch(const char *query, struct text_buffer *changed, const char *rest, bool has_outer) {
    struct text_buffer *keys = new_text();
    FOR_EACH_NODE(target, query, "targetList") {
        const char *field = tree_field(target, "ressortgroupref");
        long reference = atol(field) ?: FIRST_ADDED_REFERENCE + tree_number(target, "resno");
        if (tree_has(target, "resjunk") || !add_key(keys, tree_field(target, "expr"), reference, has_outer)) continue;
        APPEND(changed, "%.*s%ld ", (int)(field - rest), rest, reference);
        rest = tree_skip(field);
    }
    if (!*keys->data) return rest;
    const char *field = tree_field(query, "sortClause");
    APPEND(changed, "%.*s(%s) ", (int)(field - rest), rest, keys->data);
    return tree_skip(field);
}

static const char *sort_branches(const char *query, struct text_buffer *changed, const char *rest, bool has_outer, int depth) {
    if (!query || depth > EXAMINED_DEPTH_MAX || tree_has(query, "sortClause") || tree_has(query, "limitCount") ||
        tree_has(query, "hasAggs") || tree_has(query, "hasRecursive") || mixes_rows(query)) return rest;
    if (!tree_has(query, "setOperations")) return sort_branches(only_source(query, query), changed, rest, true, depth + 1);
    FOR_EACH_NODE(entry, query, "rtable") {
        const char *branch = tree_field(entry, "subquery");
        if (*branch != '{') continue;
        if ((sources_of_query(branch, 1) & ~FROM_CTE) != FROM_TABLE)
            rest = sort_branches(branch, changed, rest, has_outer, depth + 1);
        else if (!tree_has(branch, "limitCount") && !tree_has(branch, "hasDistinctOn") && !tree_has(branch, "setOperations"))
            rest = sort_branch(branch, changed, rest, has_outer);
    }
    return rest;
}

static void *with_sorted_branches(void *tree, const char *query) {
    struct text_buffer *changed = new_text();
    const char *rest = sort_branches(query, changed, query, false, 0);
    return rest == query ? tree : (APPEND(changed, "%s", rest), tree_of(changed->data));
}

static long plan_without_ties(EIGHT_WORDS) {
    if (b && b == filling_text && SERVER(bool (*)(void), "InSecurityRestrictedOperation")())
        filling_text = 0, a = (long)without_ties((void *)a);
    return tied_planner(a, b, c, d, e, f, g, h);
}

static long note_filling(EIGHT_WORDS) {
    if (!is_listed(tag_of(a), "|CREATE MATERIALIZED VIEW|REFRESH MATERIALIZED VIEW|")) return tied_utility(a, b, c, d, e, f, g, h);
    filling_text = b;
    tied_utility(a, b, c, d, e, f, g, h);
    return filling_text = 0;
}

static void break_ties(void) {
    tied_planner = chain_hook(EXPORTED("planner_hook"), plan_without_ties, NULL);
    tied_utility = chain_hook(EXPORTED("ProcessUtility_hook"), note_filling, NULL);
}
