/* Keeps a wrapped service from changing its password in PostgreSQL. That needs no privilege and fires no trigger, so it
 * would reach only the replicas that execute it. See stores/sql_servers.py.
 */

enum { OAT_POST_ALTER = 2, PG_AUTHID_OID = 1260 };

static void check_role_change(int access, uint32_t class) {
    if (access == OAT_POST_ALTER && class == PG_AUTHID_OID && !is_superuser())
        deny("a change of the password; remove the statement, and set `password` under [postgresql] in service.toml");
}

/* A server for SQL clients replicates its roles, and has hooks of its own. */
static void keep_password(void) {
    void **hook = serves_sql ? NULL : EXPORTED("object_access_hook");
    if (hook) *hook = check_role_change;
}
