/* Counts the statements of a wrapped service that can change PostgreSQL's catalogs, or a sequence that stays unused.
 * While the count stands still, the store need not read either; see `PostgreSqlStore.command_count`.
 */

static long (*uncounted_utility)(EIGHT_WORDS);

static void count_command(void) {
    if (!is_store()) __atomic_fetch_add(&process_page->command_count, 1, __ATOMIC_SEQ_CST);
}

/* What a listed command runs passes through this hook again. */
static long counted_utility(EIGHT_WORDS) {
    static const char harmless[] =
        "|BEGIN|START TRANSACTION|COMMIT|ROLLBACK|SAVEPOINT|RELEASE|SET|RESET|SHOW|SET CONSTRAINTS|LOCK TABLE|PREPARE|"
        "EXECUTE|DEALLOCATE|DEALLOCATE ALL|DECLARE CURSOR|FETCH|MOVE|CLOSE CURSOR|CLOSE CURSOR ALL|NOTIFY|";
    if (!is_listed(tag_of(a), harmless)) count_command();
    if (is_listed(tag_of(a), "|NOTIFY|")) note_notification();
    return uncounted_utility(a, b, c, d, e, f, g, h);
}

static long counted_setval(void *call) { return count_command(), SERVER(long (*)(void *), "setval_oid")(call); }
static long counted_setval3(void *call) { return count_command(), SERVER(long (*)(void *), "setval3_oid")(call); }

/* A backend calls this whenever it sends, so for the first time before its first statement. */
static void count_commands(void) {
    static bool has_tried;
    if (has_tried) return;
    has_tried = true;
    void **hook = EXPORTED("ProcessUtility_hook");
    if (!hook) return;
    hold_notifications();
    uncounted_utility = chain_hook(hook, counted_utility, EXPORTED("standard_ProcessUtility"));
    replace_builtin(SETVAL_OID, counted_setval);
    replace_builtin(SETVAL3_OID, counted_setval3);
    __atomic_compare_exchange_n(&process_page->command_count, &(uint64_t){0}, 1, false, __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST);
}
