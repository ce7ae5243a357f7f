/* What PostgreSQL fixes at PREPARE: the result type, the types of the parameters, and the meaning of backslashes.
 * A connection that restores the session prepares the text again, and must get the same; see `Backend._restore`.
 *
 * The structure has the fields of the server's own, which are the same in PostgreSQL 15 to 17.
 */

struct result_column { int tag; void *value; short number; const char *name; uint32_t ids[2]; short origin; bool is_hidden; };

static uint64_t extend_signature(uint64_t hash, const void *data, int size) {
    return SERVER(uint64_t (*)(const void *, int, uint64_t), "hash_bytes_extended")(data, size, hash);
}

static void report_signature(const struct utility *utility) {
    const char *name = ((struct prepare_statement *)utility->statement)->name;
    struct prepared *prepared = SERVER(struct prepared *(*)(const char *, bool), "FetchPreparedStatement")(name, true);
    const char *text = prepared->source->text;
    if (page->revision < 2 || strstr(text, " AS SELECT pg_catalog.spare_fail(")) return; /* A stand-in has none. */
    const struct server_list *columns = SERVER(void *(*)(void *), "FetchPreparedStatementTargetList")(prepared);
    uint64_t result = 0, input = strchr(text, '\\') && *SERVER(bool *, "standard_conforming_strings");
    EACH_CELL(cell, columns) {
        const struct result_column *column = cell->pointer;
        if (column->is_hidden) continue;
        int type[] = {SERVER(int (*)(void *), "exprType")(column->value), SERVER(int (*)(void *), "exprTypmod")(column->value)};
        result = extend_signature(extend_signature(result, type, sizeof type), column->name, strlen(column->name ?: ""));
    }
    input = extend_signature(input, prepared->source->types, prepared->source->type_count * sizeof(uint32_t));
    char report[128];
    put_message('#', report, sprintf(report, "%lx/%lx %.63s", result, input, name));
}
