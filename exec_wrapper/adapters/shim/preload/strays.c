/* Names the process that changes a store between requests. The stores find every change themselves. */

static bool is_stray(void) { return is_application() && !open_generation(); }

/* A copy, because the C library's name points into the arguments, which many servers overwrite with a title. */
static char program_name[sizeof page->stray_program];

__attribute__((constructor)) static void copy_program_name(void) {
    snprintf(program_name, sizeof program_name, "%s", program_invocation_short_name);
}

static void report_stray(void) {
    memcpy(page->stray_program, program_name, sizeof program_name);
    __atomic_store_n(&page->stray_pid, REAL(getpid)(), __ATOMIC_SEQ_CST);
}

static bool leads_to_store(int fd) {
    char path[PATH_MAX];
    if (path_of(fd, path)) return is_in_store(path);
    struct sockaddr_un peer;
    socklen_t size = sizeof peer;
    int saved = errno;
    bool is_connection = !getpeername(fd, (struct sockaddr *)&peer, &size) &&
                         (is_database_address(&peer, size) || is_database_port(&peer, size));
    errno = saved;
    return is_connection;
}

/* Call this before and after a write, because the adapter may look at any moment in between. */
static void note_write(int fd) {
    if (is_stray() && leads_to_store(fd)) report_stray();
}

static void note_new_name(int directory, const char *path, bool may_be_log) {
    if (is_application()) note_new_file(directory, path, may_be_log);
    if (is_application() && !is_stray()) tick_for_name(directory, path);
}

/* The path is not examined. A report only supplies a name. */
static long note_changed_name(long result) {
    if (result >= 0 && is_stray()) report_stray();
    return result;
}

/* While the count stands still, no client has begun or completed a statement, and the adapter need not ask.
 * Returns whether the message has counted. */
static bool note_database_message(int fd) {
    if (!is_database || !process_page || serves_sql_client()) return false;
    struct ucred peer;
    socklen_t size = sizeof peer;
    int saved = errno;
    bool counts = getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &peer, &size) || peer.pid != process_page->adapter_pid;
    if (counts) __atomic_fetch_add(&process_page->database_messages, 1, __ATOMIC_SEQ_CST);
    return errno = saved, counts;
}
