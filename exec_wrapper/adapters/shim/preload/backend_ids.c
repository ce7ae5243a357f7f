/* Gives the PostgreSQL connections of a kept server the same ids on all replicas. Programs store `pg_backend_pid()`, to
 * cancel a statement later. A backend takes the agreed id for its process id, so all views and functions show that.
 *
 * Only the postmaster knows a backend by its real id. It needs that for a request to cancel, and for parallel workers,
 * so there must be none. Source: PostgreSQL, "Message Formats", CancelRequest.
 */

#define FIRST_BACKEND_ID (1 << 30)
#define BACKEND_STREAM (UINT32_MAX - 3)
#define CANCEL_REQUEST "\0\0\0\x10\x04\xd2\x16\x2e"
#define CANCEL_REQUEST_BYTES 16

static pid_t next_backend_id, own_backend_id;

/* Returns the process of an agreed id, and any other id as it is. A negative one means a process group. */
static pid_t backend_process(pid_t id) {
    for (int at = 0; is_postgresql && process_page && abs(id) >= FIRST_BACKEND_ID && at < BACKENDS_MAX; at++)
        if (process_page->backends[at].id == abs(id))
            return id < 0 ? -process_page->backends[at].process : process_page->backends[at].process;
    return id;
}

static void forget_backend_id(void) { next_backend_id = 0; }

/* The child of the postmaster takes the entry of a process that has ended. */
static void take_backend_id(void) {
    own_backend_id = 0;
    for (int at = 0; next_backend_id && at < BACKENDS_MAX; at++) {
        struct backend *entry = &process_page->backends[at];
        int32_t former = entry->process;
        if ((!former || REAL(kill)(former, 0)) && __sync_bool_compare_and_swap(&entry->process, former, REAL(getpid)()))
            entry->id = own_backend_id = next_backend_id, forget_backend_id();
    }
    forget_backend_id();
}

/* Call this when the postmaster has accepted a connection, for which it forks next. Those of root are the adapter's. */
static int with_backend_id(int fd) {
    static uint64_t generation;
    static uint32_t number;
    uint32_t block[16];
    struct ucred peer = {.uid = -1};
    if (fd < 0 || !is_postgresql || !open_generation() || !process_page->keeps_server) return fd;
    getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &peer, &(socklen_t){sizeof peer});
    if (!peer.uid || *(int *)EXPORTED("max_worker_processes")) return fd;
    if (!generation) pthread_atfork(NULL, forget_backend_id, take_backend_id);
    if (generation != open_generation()) generation = open_generation(), number = 0;
    random_block(BACKEND_STREAM, number++, 0, block);
    next_backend_id = FIRST_BACKEND_ID + *block % FIRST_BACKEND_ID;
    return fd;
}

/* PostgreSQL up to 17 looks for the id in the postmaster's list. */
static void rewrite_cancel_request(char *message, ssize_t size) {
    uint32_t id;
    size_t start = sizeof CANCEL_REQUEST - 1;
    if (!is_postgresql || size != CANCEL_REQUEST_BYTES || memcmp(message, CANCEL_REQUEST, start)) return;
    memcpy(&id, message + start, sizeof id);
    id = htonl(backend_process(ntohl(id)));
    memcpy(message + start, &id, sizeof id);
}
