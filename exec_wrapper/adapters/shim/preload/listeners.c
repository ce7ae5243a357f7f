/* A daemon must get a notification only if the request that has sent it is kept. So the backends of its connections to
 * PostgreSQL append notifications to a file, from which the adapter delivers them; see http/notifications.py.
 */

static struct { uint8_t daemon; int (*put)(char, const char *, size_t); } listener;

static int put_or_hold(char kind, const char *body, size_t size) {
    if (kind != 'A') return listener.put(kind, body, size);
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s-notifications", strchr(settings[1], '=') + 1);
    int socket = **SERVER(int **, "MyProcPort"); /* the first field in PostgreSQL 15 to 17 */
    uint32_t head[] = {listener.daemon, REAL(getpid)(), socket, size};
    int file = REAL(open)(path, O_WRONLY | O_APPEND | O_CLOEXEC | O_NOFOLLOW);
    if (file < 0 || flock(file, LOCK_EX) ||
        REAL(writev)(file, (struct iovec[]){{head, sizeof head}, {(void *)body, size}}, 2) != (ssize_t)(sizeof head + size))
        raise(SIGTERM); /* The daemon loses its connection, and so learns that it may have missed something. */
    if (file >= 0) close(file);
    return 0;
}

/* The server allows NOTIFY in a read-only transaction. Here it is a write, since only a vote can keep or undo it. */
static void note_notification(void) {
    if (is_restricted()) refuse_write("NOTIFY");
    process_page->has_notified = true;
}

static long noted_pg_notify(void *call) { return note_notification(), SERVER(long (*)(void *), "pg_notify")(call); }

/* A backend calls this once, before its first statement. */
static void hold_notifications(void) {
    replace_builtin(PG_NOTIFY_OID, noted_pg_notify);
    static struct output_methods methods;
    struct output_methods **installed = EXPORTED("PqCommMethods");
    if (!open_generation() || !(listener.daemon = process_page->daemon)) return;
    methods = **installed, *installed = &methods;
    listener.put = methods.put, methods.put = put_or_hold;
}
