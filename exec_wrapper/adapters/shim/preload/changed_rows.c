/* A statement that changes rows is a tick for a client that waits for it; see agreed/ticks.c. */

#define INSERT_OPERATION 3 /* CMD_INSERT. A QueryDesc begins with its operation. */
#define PREPARED_REPLY_BYTES 12

static long (*unwatched_start)(EIGHT_WORDS);
static bool has_inserted;

/* The store's triggers insert a row for each change, whichever statement, function or WITH clause has made it. */
static long watched_start(EIGHT_WORDS) {
    has_inserted |= *(int *)a == INSERT_OPERATION;
    return unwatched_start(a, b, c, d, e, f, g, h);
}

/* A backend calls this whenever it sends, so for the first time before its first statement. */
static bool has_postgresql_changed_rows(const void *reply, size_t size) {
    static const char none[] = "C\0\0\0\17INSERT 0 0"; /* "CommandComplete" in the protocol */
    if (!unwatched_start)
        unwatched_start = chain_hook(EXPORTED("ExecutorStart_hook"), watched_start, EXPORTED("standard_ExecutorStart"));
    bool has_changed = has_inserted && !memmem(reply, size, none, sizeof none);
    has_inserted = false;
    return has_changed;
}

/* Source: "OK_Packet" and "Result Set Packets" in MariaDB's protocol. */
static bool has_mariadb_changed_rows(const unsigned char *reply, size_t size) {
    bool is_first_packet = size > 10 && !memcmp(reply + 1, "\0\0\1", 3);
    if (!is_first_packet || reply[0] == PREPARED_REPLY_BYTES) return false;
    if (!reply[4]) return reply[5]; /* the count of an OK_Packet */
    void *session = reply[0] <= 2 ? SERVER(void *(*)(void), "_current_thd")() : NULL; /* It counts columns. */
    const char *text = session ? *SERVER(const char **(*)(void *), "thd_query_string")(session) : NULL;
    return text && strncasecmp(text, "SELECT", strlen("SELECT")) && strcasestr(text, "RETURNING");
}

/* Any other client may read the clock while the database works. */
static bool has_waiting_client(void) {
    return in_request() && !page->daemon && page->acceptor_count == page->worker_count;
}

/* Call this before a database sends to the application. */
static void tick_for_changed_rows(const void *reply, size_t size) {
    if (serves_sql) return;
    bool has_changed = is_postgresql ? has_postgresql_changed_rows(reply, size) : has_mariadb_changed_rows(reply, size);
    if (has_changed && has_waiting_client()) tick();
}
