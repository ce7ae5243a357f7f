/* Keeps SQL clients away from the store's own objects and from the server's files.
 *
 * Privileges cannot: pg_read_all_data, pg_write_all_data and the roles for files and programs override them, and up to
 * PostgreSQL 15 any role with CREATEROLE can join those. The store and its triggers run as a superuser.
 */

enum { OAT_NAMESPACE_SEARCH = 3, INSUFFICIENT_PRIVILEGE = 4 | 2 << 6 | 5 << 12 | 1 << 24 };
struct namespace_search { bool raises, is_allowed; };
struct copy_statement { int tag; void *relation, *query, *columns; bool is_from, is_program; const char *file; };

static long (*unchecked_access)(EIGHT_WORDS), (*unchecked_relation)(EIGHT_WORDS), (*unchecked_utility)(EIGHT_WORDS);

static bool is_superuser(void) { return SERVER(bool (*)(void), "superuser")(); }
static bool is_local_oid(uint32_t oid) { return oid >= FIRST_LOCAL_OID && oid < FIRST_AGREED_OID; }

static void deny(const char *what) {
    SERVER(bool (*)(int, const char *), "errstart")(ERROR_LEVEL, NULL);
    SERVER(int (*)(int), "errcode")(INSUFFICIENT_PRIVILEGE);
    SERVER(int (*)(const char *, ...), "errmsg")("permission denied for %s", what);
    SERVER(void (*)(const char *, int, const char *), "errfinish")("privacy.c", 0, __func__);
}

static long check_schema(EIGHT_WORDS) {
    if ((int)a == OAT_NAMESPACE_SEARCH && is_local_oid(c) && !is_superuser() &&
        !strcmp(name_of_schema(c) ?: "", "spare_capture")) {
        struct namespace_search *search = (void *)e;
        if (search->raises) deny("schema spare_capture");
        search->is_allowed = false;
    }
    return unchecked_access(a, b, c, d, e, f, g, h);
}

/* The large values of the store's tables are in another schema, and an older view needs no name to reach a table. */
static long check_own_relation(EIGHT_WORDS) {
    if (is_local_oid(b) && !is_superuser()) {
        const char *schema = name_of_schema(SERVER(uint32_t (*)(uint32_t), "get_rel_namespace")(b));
        if (is_listed(schema, "|spare_capture|pg_toast|")) deny("the tables of replication");
    }
    return unchecked_relation(a, b, c, d, e, f, g, h);
}

static long check_command(EIGHT_WORDS) {
    if (!strcmp(tag_of(a), "COPY") && ((struct copy_statement *)utility_of(a)->statement)->file && !is_superuser())
        deny("the files and programs of a replica; use COPY with STDIN or STDOUT, or \\copy");
    if (is_listed(tag_of(a), "|CREATE DATABASE|CREATE SUBSCRIPTION|") && !is_superuser())
        deny("another database; a cell replicates only its own");
    return unchecked_utility(a, b, c, d, e, f, g, h);
}

static void protect_store(void) {
    unchecked_access = chain_hook(EXPORTED("object_access_hook"), check_schema, NULL);
    unchecked_relation = chain_hook(EXPORTED("get_relation_info_hook"), check_own_relation, NULL);
    unchecked_utility = chain_hook(EXPORTED("ProcessUtility_hook"), check_command, NULL);
}
