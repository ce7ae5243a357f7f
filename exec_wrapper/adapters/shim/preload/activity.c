/* Makes the built-in functions about sessions concern those of the proxy. `sql/inputs.sql` does the work, but cannot
 * tell which role has called it, and any client could raise the same notices. See docs/internals/rules/postgresql.md, T13.
 */

enum { GET_ACTIVITY_OID = 2022, TERMINATE_BACKEND_OID = 2096, CANCEL_BACKEND_OID = 2171, LISTENING_CHANNELS_OID = 3035 };
enum { QUERY_CANCELED = 5 | 7 << 6 | 1 << 18 | 4 << 24, USE_EXPECTED_COLUMNS = 1 };
enum { START_TIME_OID = 2560, QUEUE_USAGE_OID = 3296, PREPARED_STATEMENTS_OID = 2510, CURSORS_OID = 2511 };
enum { NUMERIC_VALUE_OUT_OF_RANGE = 2 | 2 << 6 | 3 << 24 };
struct set_result { int tag; void *context, *expected; int allowed_modes, mode, is_done; void *rows; };

/* The caller must call SPI_finish. After an error, the rollback restores the user. */
static const struct tuple_table *query_as_superuser(const char *statement) {
    uint32_t user;
    int context;
    SERVER(void (*)(uint32_t *, int *), "GetUserIdAndSecContext")(&user, &context);
    SERVER(void (*)(uint32_t, int), "SetUserIdAndSecContext")(BOOTSTRAP_SUPERUSER, context | LOCAL_USERID_CHANGE);
    SERVER(int (*)(void), "SPI_connect")();
    SERVER(int (*)(const char *, bool, long), "SPI_execute")(statement, false, 0);
    SERVER(void (*)(uint32_t, int), "SetUserIdAndSecContext")(user, context);
    return *SERVER(struct tuple_table **, "SPI_tuptable");
}

static const struct tuple_table *query_sessions(const char *function, const struct argument *process) {
    char statement[128];
    sprintf(statement, "SELECT * FROM spare_capture.%s('%u', '%d')", function, SERVER(uint32_t (*)(void), "GetUserId")(),
            process && !process->is_null ? (int)process->value : -1);
    return query_as_superuser(statement);
}

/* Returns a field of the input `PROXY`. Its type must be passed by value. The client's search path applies. */
static long ask_proxy(const char *field, const char *type) {
    char statement[320];
    bool is_null;
    sprintf(statement, "SELECT pg_catalog.jsonb_object_field_text(spare_capture.input('P')::pg_catalog.jsonb, '%s')::pg_catalog.%s"
            " WHERE pg_catalog.jsonb_exists(pg_catalog.spare_context(), 'revision')", field, type);
    const struct tuple_table *found = query_as_superuser(statement);
    if (!found->count) RAISE(ERROR_LEVEL, FEATURE_NOT_SUPPORTED, "this proxy cannot report its %s; upgrade it", field);
    long value = SERVER(long (*)(void *, void *, int, bool *), "SPI_getbinval")(found->rows[0], found->description, 1, &is_null);
    return SERVER(int (*)(void), "SPI_finish")(), value;
}

static long add_rows(struct function_call *call, const struct tuple_table *found) {
    for (uint64_t at = 0; at < found->count; at++)
        SERVER(void (*)(void *, void *), "tuplestore_puttuple")(((struct set_result *)call->result)->rows, found->rows[at]);
    return SERVER(int (*)(void), "SPI_finish")(), 0;
}

static long return_rows(struct function_call *call, const char *function, const struct argument *process, int flags) {
    SERVER(void (*)(void *, int), "InitMaterializedSRF")(call, flags);
    return add_rows(call, query_sessions(function, process));
}

/* Completes a view with the objects that the proxy keeps. A function cannot use those, so it does not see them. */
static long complete_view(void *call, long (*own_rows)(void *), const char *view, char input) {
    char statement[320];
    own_rows(call);
    sprintf(statement, "SELECT * FROM pg_catalog.jsonb_populate_recordset(NULL::pg_catalog.%s, CASE WHEN pg_catalog.jsonb_exists("
            "pg_catalog.spare_context(), 'revision') THEN spare_capture.input('%c')::pg_catalog.jsonb END)", view, input);
    return is_client_statement() ? add_rows(call, query_as_superuser(statement)) : 0;
}

static long signal_session(void *call, bool terminates, long wait_ms) {
    if (wait_ms < 0) RAISE(ERROR_LEVEL, NUMERIC_VALUE_OUT_OF_RANGE, "\"timeout\" must not be negative");
    const struct tuple_table *found = query_sessions("signal_target", arguments_of(call));
    char report[64], target = *SERVER(char *(*)(void *, void *, int), "SPI_getvalue")(found->rows[0], found->description, 1);
    int process = arguments_of(call)->value;
    SERVER(int (*)(void), "SPI_finish")();
    if (target == 'u') {
        RAISE(WARNING_LEVEL, WARNING_CODE, "PID %d is not a PostgreSQL backend process", process);
        return false;
    }
    if (target == 'd') deny("this session; you need the privileges of its role, or those of pg_signal_backend");
    put_message('N', report, sprintf(report, "!K%d %d %ld", process, terminates, wait_ms));
    if (target == 's') RAISE(ERROR_LEVEL, QUERY_CANCELED, "canceling statement due to user request");
    return true;
}

static long on_get_activity(void *call) { return return_rows(call, "activity", arguments_of(call), 0); }
static long on_listening_channels(void *call) { return return_rows(call, "channels", NULL, USE_EXPECTED_COLUMNS); }
static long on_start_time(void *call) { return ask_proxy("start time", "timestamptz"); }
static long on_queue_usage(void *call) { return ask_proxy("queue usage", "float8"); }
static long on_cursors(void *call) { return complete_view(call, EXPORTED("pg_cursor"), "pg_cursors", 'U'); }
static long on_statements(void *call) { return complete_view(call, EXPORTED("pg_prepared_statement"), "pg_prepared_statements", 'R'); }
static long on_cancel_backend(void *call) { return signal_session(call, false, 0); }
static long on_terminate_backend(void *call) { return signal_session(call, true, arguments_of(call)[1].value); }

static void show_sessions_of_proxy(void) {
    replace_builtin(GET_ACTIVITY_OID, on_get_activity);
    replace_builtin(LISTENING_CHANNELS_OID, on_listening_channels);
    replace_builtin(CANCEL_BACKEND_OID, on_cancel_backend);
    replace_builtin(TERMINATE_BACKEND_OID, on_terminate_backend);
    if (page->revision < 2) return;
    replace_builtin(START_TIME_OID, on_start_time);
    replace_builtin(QUEUE_USAGE_OID, on_queue_usage);
    replace_builtin(CURSORS_OID, on_cursors);
    replace_builtin(PREPARED_STATEMENTS_OID, on_statements);
}
