/* The temporary objects of SQL clients; see sql/temporary.sql.
 *
 * The server keeps a temporary table in the memory of one process, where no other replica could find it. A session
 * therefore gets a replicated schema as its temporary one, and its tables and sequences are created as unlogged ones.
 *
 * The structures are the first fields of the server's nodes, which are the same in PostgreSQL 15 to 17.
 */

enum { BOOTSTRAP_SUPERUSER = 10, TOAST_SCHEMA = 99, LOCAL_USERID_CHANGE = 1, PRESERVE_ROWS = 1, FIRST_POINTER = 3 };
struct range_var { int tag; const char *catalog, *schema, *name; bool inherits; char persistence; };
struct create_table { int tag; struct range_var *relation; void *clauses[7]; int on_commit; };
struct into_clause { int tag; struct range_var *relation; void *clauses[3]; int on_commit; };
struct create_table_as { int tag; void *query; struct into_clause *into; };
struct utility { void *statement; int location, length; }; /* the last fields of PlannedStmt */
struct query_description { int operation; void *planned; const char *text; };
struct relation {
    uint32_t file[3]; void *storage; int references, backend; bool is_local_temporary, flags[4];
    uint32_t subtransactions[4]; void *class, *columns; uint32_t oid;
};
struct tuple_table { void *description, **rows; uint64_t count; };

static uint32_t temporary_schema(void) {
    uint32_t schema, toast;
    SERVER(void (*)(uint32_t *, uint32_t *), "GetTempNamespaceState")(&schema, &toast);
    return schema;
}

static void use_temporary_schema(uint32_t schema) {
    SERVER(void (*)(uint32_t, uint32_t), "SetTempNamespaceState")(schema, schema ? TOAST_SCHEMA : 0);
}

static const char *name_of_schema(uint32_t schema) { return SERVER(char *(*)(uint32_t), "get_namespace_name")(schema); }

/* If this fails, the rollback restores the user. */
static void adjust_temporary(const char *action, uint32_t schema) {
    char statement[80];
    uint32_t user;
    int context;
    sprintf(statement, "SELECT spare_capture.adjust_temporary('%s', '%u')", action, schema);
    SERVER(void (*)(uint32_t *, int *), "GetUserIdAndSecContext")(&user, &context);
    SERVER(void (*)(uint32_t, int), "SetUserIdAndSecContext")(BOOTSTRAP_SUPERUSER, context | LOCAL_USERID_CHANGE);
    SERVER(int (*)(void), "SPI_connect")();
    SERVER(int (*)(const char *, bool, long), "SPI_execute")(statement, false, 0);
    SERVER(int (*)(void), "SPI_finish")();
    SERVER(void (*)(uint32_t, int), "SetUserIdAndSecContext")(user, context);
}

/* The number of fields varies between versions, but a utility's PlannedStmt has only one pointer that is set. */
static struct utility *utility_of(long planned) {
    void **field = (void **)planned + FIRST_POINTER;
    while (!*field) field++;
    return (struct utility *)field;
}

static bool mentions_pg_temp(const struct utility *utility, const char *query) {
    const char *text = query + (utility->location > 0 ? utility->location : 0);
    size_t size = utility->length > 0 ? (size_t)utility->length : strlen(text);
    for (size_t at = 0; at < size; at++)
        if (!strncasecmp(text + at, "pg_temp", 7)) return true;
    return false;
}

static bool path_mentions_pg_temp(void) { return strcasestr(*SERVER(char **, "namespace_search_path"), "pg_temp"); }

/* Returns the name of the relation that a statement creates, if any, and its ON COMMIT clause if it can have one. */
static struct range_var *created_relation(const char *tag, void *statement, int **on_commit) {
    if (is_listed(tag, "|CREATE TABLE AS|SELECT INTO|CREATE MATERIALIZED VIEW|")) {
        struct into_clause *into = ((struct create_table_as *)statement)->into;
        return *on_commit = &into->on_commit, into->relation;
    }
    struct create_table *table = statement;
    if (is_listed(tag, "|CREATE TABLE|")) *on_commit = &table->on_commit;
    return is_listed(tag, "|CREATE TABLE|CREATE SEQUENCE|CREATE VIEW|") ? table->relation : NULL;
}

static bool is_declared_temporary(const struct range_var *relation) {
    return relation->persistence == 't' || (relation->schema && !strcmp(relation->schema, "pg_temp"));
}

static bool is_created_in(const struct range_var *relation, uint32_t schema) {
    if (relation->schema) return !strcmp(relation->schema, "pg_temp") || !strcmp(relation->schema, name_of_schema(schema));
    if (relation->persistence == 't') return true;
    return path_mentions_pg_temp() && SERVER(uint32_t (*)(const void *), "RangeVarGetCreationNamespace")(relation) == schema;
}

/* A management command has no lane, and gets the server's own temporary tables. In the last two cases, the server
 * must see that an object is temporary, so that it refuses it. */
static bool may_create_temporary(const char *tag) {
    bool creates = !strncmp(tag, "CREATE ", 7) || is_listed(tag, "|SELECT INTO|REFRESH MATERIALIZED VIEW|");
    return creates && !is_listed(tag, "|CREATE INDEX|") && self.lane_page && !*SERVER(bool *, "XactReadOnly") &&
           !SERVER(bool (*)(void), "InSecurityRestrictedOperation")();
}

/* Executes a statement that defines objects. A schema that turns out to be needless is dropped after the commit. */
static void define_objects(EIGHT_WORDS) {
    const char *tag = tag_of(a), *before = NULL, *after = NULL;
    uint32_t schema = temporary_schema();
    if (schema && !name_of_schema(schema)) use_temporary_schema(schema = 0); /* its creation was rolled back */
    if (!may_create_temporary(tag)) return (void)next_utility(a, b, c, d, e, f, g, h);

    bool is_cached = (uint8_t)c; /* the argument readOnlyTree */
    if (is_cached) a = SERVER(long (*)(long), "copyObjectImpl")(a);
    int no_clause = 0, *on_commit = &no_clause;
    struct range_var *relation = created_relation(tag, utility_of(a)->statement, &on_commit);
    if (!schema && (path_mentions_pg_temp() || is_listed(tag, "|REFRESH MATERIALIZED VIEW|") ||
                    (relation ? is_declared_temporary(relation) : mentions_pg_temp(utility_of(a), (const char *)b)))) {
        adjust_temporary("create", schema = (*oid_counter)++);
        use_temporary_schema(schema);
    }
    if (schema >= FIRST_AGREED_OID && is_listed(tag, "|CREATE VIEW|")) {
        before = "show tables", after = "hide tables";
    } else if (schema >= FIRST_AGREED_OID && relation && *on_commit <= PRESERVE_ROWS && is_created_in(relation, schema)) {
        relation->schema = "pg_temp", relation->persistence = 'u', *on_commit = 0;
        bool is_hidden = strncmp(name_of_schema(schema), "pg_temp_", 8); /* by an outer statement */
        if (!is_hidden) before = "hide schema", after = "show schema";
    }
    if (before) adjust_temporary(before, schema);
    next_utility(a, b, c, d, e, f, g, h);
    if (after) adjust_temporary(after, schema);
}

/* ---- A read-only transaction may write to temporary objects, unless its step was sent as a read. ---- */

static const char LIST_TEMPORARY[] =
    "SELECT oid FROM pg_catalog.pg_class WHERE relnamespace OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema()";
static const char LOG_ROW[] = "INSERT INTO spare_capture.changed_rows VALUES (TG_RELID, "; /* see sql/install.sql */

static bool writes_only_temporary(void) {
    return *SERVER(bool *, "XactReadOnly") && !is_restricted() && temporary_schema() >= FIRST_AGREED_OID;
}

/* For sequences and COPY, the server consults a flag in its cache of relations. The flag would also let a later read
 * advance a sequence, so the connection must serve no other transaction. */
static void mark_temporary(void) {
    if (!writes_only_temporary()) return;
    page->effects |= MARKED_TEMPORARY;
    SERVER(int (*)(void), "SPI_connect")();
    SERVER(int (*)(const char *, bool, long), "SPI_execute")(LIST_TEMPORARY, false, 0);
    const struct tuple_table *found = *SERVER(struct tuple_table **, "SPI_tuptable");
    for (uint64_t at = 0; at < found->count; at++) {
        const char *oid = SERVER(char *(*)(void *, void *, int), "SPI_getvalue")(found->rows[at], found->description, 1);
        struct relation *relation = SERVER(void *(*)(uint32_t), "RelationIdGetRelation")(strtoul(oid, NULL, 10));
        relation->is_local_temporary = true;
        SERVER(void (*)(void *), "RelationClose")(relation);
    }
    SERVER(int (*)(void), "SPI_finish")();
}

/* The server permits a write to a temporary table, but would refuse the trigger that logs it. That trigger runs as the
 * superuser, which no client is. After an error, the rollback makes the transaction read-only again. */
static long on_executor_start(EIGHT_WORDS) {
    const char *text = ((struct query_description *)a)->text;
    if (!writes_only_temporary() || !strcmp(text, LIST_TEMPORARY)) return next_executor_start(a, b, c, d, e, f, g, h);
    if (!strncmp(text, LOG_ROW, sizeof LOG_ROW - 1) && SERVER(bool (*)(void), "superuser")())
        *SERVER(bool *, "XactReadOnly") = false;
    else
        mark_temporary();
    next_executor_start(a, b, c, d, e, f, g, h);
    *SERVER(bool *, "XactReadOnly") = true;
    return 0;
}
