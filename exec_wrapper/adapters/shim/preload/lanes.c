/* Reads. While the stores are read-only (lanes.py), a refused write raises a flag in the page, because the service may
 * swallow the error. Each lane has its own page, and a database thread uses that of the lane that it is serving.
 */

static bool is_restricted(void) { return page && page->access != READ_WRITE; }
static void note_refusal(void) {
    if (is_restricted()) __atomic_store_n(&page->was_refused, 1, __ATOMIC_SEQ_CST);
}

/* ---- Databases ---- */

#define LANE_NAME "spare-lane-"
#define GOODBYE_BYTES 5 /* the message that ends a connection, in both databases; too short for a statement */

#define LANE_NETWORK 0x7f000100

/* Lane N reaches a database's port from 127.0.1.N. A socket that the service has bound cannot show its lane. */
static bool bind_to_lane(int fd, int family) {
    uint32_t own = htonl(LANE_NETWORK + page->lane);
    struct sockaddr_in four = {AF_INET, 0, {own}};
    struct sockaddr_in6 six = {AF_INET6, .sin6_addr.s6_addr32 = {0, 0, htonl(0xffff), own}};
    socklen_t size = family == AF_INET ? sizeof four : sizeof six;
    struct sockaddr *address = family == AF_INET ? (void *)&four : (void *)&six;
    setsockopt(fd, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, &(int){1}, sizeof(int));
    return !bind(fd, address, size) || (!getsockname(fd, address, &size) && as_ipv4(address, size).sin_addr.s_addr == own);
}

/* A lane gives its end of a database connection an abstract name, which the server finds with getpeername(). */
int connect(int fd, __CONST_SOCKADDR_ARG to, socklen_t size) {
    const struct sockaddr *server = SOCKADDR(to);
    if (!admit_connection(server, size)) return errno = ECONNREFUSED, -1;
    size_t start = offsetof(struct sockaddr_un, sun_path);
    if (page && page->lane && is_database_address((const void *)server, size)) {
        struct sockaddr_un own = {AF_UNIX};
        struct stat status = {0};
        REAL(syscall)(SYS_fstat, fd, &status);
        int length = sprintf(own.sun_path + 1, LANE_NAME "%u-%lu", page->lane, (unsigned long)status.st_ino);
        if (bind(fd, (struct sockaddr *)&own, start + 1 + length)) return note_refusal(), -1;
    }
    if (page && is_database_port(server, size)) {
        /* A statement that the kernel holds back could arrive after the end of its request. */
        setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
        if (page->lane && !bind_to_lane(fd, server->sa_family)) return note_refusal(), errno = ECONNREFUSED, -1;
    }
    return REAL(connect)(fd, to, size);
}

static struct shared_page *page_of_peer(int fd) {
    static struct shared_page *pages[LANES_MAX];
    struct sockaddr_un peer = {0};
    socklen_t size = sizeof peer - 1;
    if (getpeername(fd, (struct sockaddr *)&peer, &size)) return NULL;
    unsigned lane = ntohl(as_ipv4(&peer, size).sin_addr.s_addr) - LANE_NETWORK;
    if (peer.sun_family == AF_UNIX && !peer.sun_path[0]) sscanf(peer.sun_path + 1, LANE_NAME "%u-", &lane);
    if (!lane || lane >= LANES_MAX) return NULL;
    if (!pages[lane]) {
        char path[PATH_MAX];
        snprintf(path, sizeof path, "%s-%u", strchr(settings[1], '=') + 1, lane);
        pages[lane] = map_page(path);
    }
    return pages[lane];
}

/* Both servers export hooks for their extensions. Through them the shim sees every error, even one that a stored
 * routine handles. Any error counts as a refusal, which also covers deadlocks between lanes. */
typedef void (*mariadb_handler)(unsigned number, const char *text, unsigned long flags);
static mariadb_handler next_mariadb_handler;

static void on_mariadb_error(unsigned number, const char *text, unsigned long flags) {
    note_refusal();
    next_mariadb_handler(number, text, flags);
}

/* MariaDB's `read_only` setting prevents the writes. */
static bool hook_mariadb(void) {
    mariadb_handler *hook = EXPORTED("error_handler_hook");
    if (!hook) return false;
    next_mariadb_handler = *hook;
    __atomic_store_n(hook, on_mariadb_error, __ATOMIC_RELEASE);
    return true;
}

static struct { bool *is_read_only; void **error_callbacks; int (*error_code)(void); } postgresql;

#define READ_ONLY_TRANSACTION (2 | 5 << 6 | 6 << 24) /* SQLSTATE 25006 */

static void on_postgresql_message(void *unused) {
    if (serves_sql && postgresql.error_code() != READ_ONLY_TRANSACTION) return;
    int class = postgresql.error_code() & 0xfff; /* the first two characters of SQLSTATE, in six bits each */
    if (class != 0 && class != 1 << 6) note_refusal(); /* neither a notice (00) nor a warning (01) */
}

/* A session can override every read-only setting of PostgreSQL, so each statement makes its transaction read-only
 * again. No hook has more than eight arguments, and all are integers or pointers. */
#define EIGHT_WORDS long a, long b, long c, long d, long e, long f, long g, long h
#define READ_ONLY_HOOK(name) \
    static long (*standard_##name)(EIGHT_WORDS); \
    static long read_only_##name(EIGHT_WORDS) { \
        if (is_restricted()) *postgresql.is_read_only = true; \
        return standard_##name(a, b, c, d, e, f, g, h); }
READ_ONLY_HOOK(planner) READ_ONLY_HOOK(ExecutorStart) READ_ONLY_HOOK(ProcessUtility)

#define INSTALL_HOOK(name) ({ \
    void **hook = EXPORTED(#name "_hook"); \
    standard_##name = hook && *hook ? *hook : EXPORTED("standard_" #name); \
    hook && standard_##name && (*hook = read_only_##name); })

static bool hook_postgresql(void) {
    return (postgresql.is_read_only = EXPORTED("XactReadOnly")) && (postgresql.error_code = EXPORTED("geterrcode")) &&
           (postgresql.error_callbacks = EXPORTED("error_context_stack")) && INSTALL_HOOK(planner) &&
           INSTALL_HOOK(ExecutorStart) && INSTALL_HOOK(ProcessUtility);
}

static bool is_hooked;
static void hook_database(void) { is_hooked = hook_postgresql() || hook_mariadb(); }

/* Selects the page for a message that a database has received. False makes the database close the connection. */
static bool admit_message(int fd, ssize_t size) {
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    static struct { void *previous; void (*call)(void *); void *argument; } callback = {NULL, on_postgresql_message};
    int saved = errno;
    if (!serves_sql_client()) self.lane_page = page_of_peer(fd);
    if (is_restricted()) pthread_once(&once, hook_database);
    errno = saved;
    if (!is_restricted()) return true;
    /* PostgreSQL empties this list after each error. */
    if (postgresql.error_callbacks && !*postgresql.error_callbacks) *postgresql.error_callbacks = &callback;
    if (size <= GOODBYE_BYTES || (is_hooked && page->access == READ_ONLY)) return true;
    return note_refusal(), false;
}

/* Tells the adapter for which lane a database's thread works, so that reads in other lanes need not wait for it.
 * MariaDB reuses the thread of a connection that has ended. All lanes wait for a thread without an entry. */
static void note_served_lane(ssize_t size) {
    if (!is_database || serves_sql || !process_page || (size < 0 && errno == EAGAIN)) return;
    bool is_served = size > GOODBYE_BYTES;
    static __thread uint32_t thread; /* 0 while it has no entry */
    if (!is_served && !thread) return;
    if (!thread) thread = REAL(syscall)(SYS_gettid);
    uint32_t *slot = &process_page->database_threads[thread % DATABASE_THREAD_SLOTS];
    __atomic_store_n(slot, is_served ? thread << 8 | page->lane : 0, __ATOMIC_SEQ_CST);
    if (is_served) page->asked_threads[thread % ASKED_THREAD_SLOTS] = thread;
    if (!is_served) thread = 0;
    else if (self.lane_page) count(&page->database_messages);
}

static void tick_for_changed_rows(const void *reply, size_t size);

/* MariaDB reports "too many connections" as the first packet, without its error handler. */
ssize_t send(int fd, const void *data, size_t size, int flags) {
    if (is_database && size > 4 && !memcmp((const char *)data + 2, "\0\0\xff", 3)) {
        struct shared_page *own = self.lane_page;
        self.lane_page = page_of_peer(fd);
        if (next_mariadb_handler) note_refusal();
        self.lane_page = own;
    }
    if (serves_sql) observe_sql_session(), observe_sql_queries();
    else if (is_database && process_page) count_commands();
    if (note_database_message(fd)) tick_for_changed_rows(data, size);
    note_write(fd);
    ssize_t result = REAL(send)(fd, data, size, flags);
    if (result < 0) note_served_lane(result);
    note_write(fd);
    return result;
}

ssize_t sendmsg(int fd, const struct msghdr *message, int flags) {
    note_write(fd);
    ssize_t result = REAL(sendmsg)(fd, message, flags);
    return note_write(fd), result;
}

/* ---- Files ---- */

/* Read-only mounts prevent the writes. EXDEV is a move into such a mount; EBADF is a write to an SQLite database that
 * `open_stamped` has opened for reading. */
static long checked(long result) {
    if (result < 0 && !is_database && (errno == EROFS || errno == EXDEV || errno == EBADF)) note_refusal();
    return result;
}

#define CHECKED(name) OVERRIDE(name, checked)
#define CHECKED_NAME(result) note_changed_name(checked(result))
#define REMOVED(call, directory, path) (refuses_change(directory, (char *)path, AT_SYMLINK_NOFOLLOW) ? READ_ONLY_FAILURE : CHECKED_NAME(call))
#define REMOVED_A(call) REMOVED(call, AT_FDCWD, a)
#define REMOVED_A_B(call) REMOVED(call, a, b)
OVERRIDE(rmdir, CHECKED_NAME) OVERRIDE(unlink, REMOVED_A) OVERRIDE(remove, REMOVED_A) OVERRIDE(unlinkat, REMOVED_A_B)

static long checked_new_name(long result, int directory, long path, bool may_be_log) {
    if (result >= 0) note_new_name(directory, (const char *)path, may_be_log);
    return CHECKED_NAME(result);
}

static long checked_new_directory(long result, int directory, long path) {
    if (result >= 0 && in_application()) utimensat(directory, (const char *)path, NULL, AT_SYMLINK_NOFOLLOW);
    return checked_new_name(result, directory, path, false);
}

/* Each says which of the arguments of OVERRIDE are the new name. */
#define DIRECTORY_IN_A(result) checked_new_directory(result, AT_FDCWD, a)
#define NAME_IN_B(result) checked_new_name(result, AT_FDCWD, b, false)
#define DIRECTORY_IN_A_B(result) checked_new_directory(result, a, b)
#define NAME_IN_B_C(result) checked_new_name(result, b, c, false)
OVERRIDE(mkdir, DIRECTORY_IN_A) OVERRIDE(mkdirat, DIRECTORY_IN_A_B) OVERRIDE(symlink, NAME_IN_B) OVERRIDE(symlinkat, NAME_IN_B_C)

static void note_arrival(enum place former, int directory, long path) {
    int saved = errno;
    if (has_entered(former, directory, (char *)path)) renew_births(directory, (char *)path, AT_SYMLINK_NOFOLLOW);
    errno = saved;
}

#define LINKED(call, from_directory, from, to_directory, to, flags) ({ \
    enum place former = place_of_linked(from_directory, (char *)from, flags); \
    long result = call; \
    if (!result) note_arrival(former, to_directory, to); \
    checked_new_name(result, to_directory, to, false); })
#define LINKED_A_TO_E(call) LINKED(call, a, b, c, d, e)
OVERRIDE(linkat, LINKED_A_TO_E)

#define RENAMED(call, from_directory, from, to_directory, to, flags) ({ \
    if (refuses_rename(from_directory, (char *)from, to_directory, (char *)to)) return READ_ONLY_FAILURE; \
    bool is_log = is_older_log(from_directory, (char *)from); \
    enum place former = place_of(from_directory, (char *)from, AT_SYMLINK_NOFOLLOW); \
    long result = call; \
    if (!result) note_arrival(former, to_directory, to); \
    if (!result && flags & EXCHANGES) note_arrival(place_of(to_directory, (char *)to, AT_SYMLINK_NOFOLLOW), from_directory, from); \
    checked_new_name(result, to_directory, to, is_log); })
#define RENAMED_A_B(call) RENAMED(call, AT_FDCWD, a, AT_FDCWD, b, 0)
#define RENAMED_A_TO_D(call) RENAMED(call, a, b, c, d, 0)
#define RENAMED_A_TO_E(call) RENAMED(call, a, b, c, d, e)
OVERRIDE(rename, RENAMED_A_B) OVERRIDE(renameat, RENAMED_A_TO_D) OVERRIDE(renameat2, RENAMED_A_TO_E)

CHECKED(chmod) CHECKED(lchmod) CHECKED(fchmodat)
CHECKED(chown) CHECKED(lchown) CHECKED(fchown) CHECKED(fchownat)
CHECKED(mknod) CHECKED(mknodat) CHECKED(mkfifo) CHECKED(mkfifoat) CHECKED(__xmknod) CHECKED(__xmknodat)
CHECKED(futimesat) CHECKED(setxattr) CHECKED(lsetxattr) CHECKED(fsetxattr)

#define OPENED_A(call) (refuses_open(AT_FDCWD, (char *)a, b) ? READ_ONLY_FAILURE : checked(call))
#define OPENED_A_B(call) (refuses_open(a, (char *)b, c) ? READ_ONLY_FAILURE : checked(call))
OVERRIDE(__open_2, OPENED_A) OVERRIDE(__open64_2, OPENED_A) OVERRIDE(__openat_2, OPENED_A_B) OVERRIDE(__openat64_2, OPENED_A_B)

/* SQLite takes a write lock before it writes. */
int fcntl(int fd, int command, ...) {
    va_list list;
    va_start(list, command);
    int result = REAL(fcntl)(fd, command, va_arg(list, long));
    va_end(list);
    return command == F_SETLK || command == F_SETLKW ? checked(result) : result;
}
ALIAS(fcntl64, fcntl)

/* The kernel checks the mount last, so EROFS means that the file is writable outside a lane. */
static int as_if_writable(int result) { return result && errno == EROFS && is_restricted() ? 0 : result; }
OVERRIDE(access, as_if_writable) OVERRIDE(faccessat, as_if_writable)
OVERRIDE(eaccess, as_if_writable) OVERRIDE(euidaccess, as_if_writable)

/* SQLite opens a database for writing even if it only reads. */
static int open_sqlite_for_reading(int directory, const char *path, int flags) {
    char magic[16];
    int fd = REAL(openat)(directory, path, flags & ~(O_ACCMODE | O_CREAT));
    if (fd >= 0 && pread(fd, magic, sizeof magic, 0) == sizeof magic && !memcmp(magic, "SQLite format 3", 16)) return fd;
    if (fd >= 0) close(fd);
    return errno = EROFS, -1;
}

/* A store holds no hard links, and a file's inode number changes when it gets one. Git checks that number when it clones
 * a local repository. After this error, it copies or renames instead, except with --local. */
int link(const char *from, const char *to) {
    if (in_application() && !strcmp(program_name, "git")) return errno = EXDEV, -1;
    return LINKED(REAL(link)(from, to), AT_FDCWD, from, AT_FDCWD, (long)to, 0);
}
