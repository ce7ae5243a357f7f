/* Gives a database a TCP port on 127.0.0.1 (SPARE_SHIM_PORT), while it believes that it has only its Unix socket.
 *
 * A client gets real TCP, so it needs no shim. The server never learns the client's address, which differs between
 * lanes and replicas. Its administrators log in by their user id, which a TCP connection lacks, so the port admits
 * only the service's accounts. See stores/sql_servers.py.
 */

#define DESCRIPTORS_MAX 65536
#define TLS_REQUEST_BYTES 8     /* of PostgreSQL; the header of a MariaDB packet is shorter still */
#define MARIADB_LOGIN_USER_AT 32
#define ROOT_STAND_IN "Root"

static struct { int both, local, tcp; } database_listeners = {-1, -1, -1};
static bool awaits_login[DESCRIPTORS_MAX];

static void close_database_listeners(void) {
    if (database_listeners.both >= 0) close(database_listeners.local), close(database_listeners.tcp);
    database_listeners.both = -1;
}

/* Replaces the listening socket with an epoll descriptor, which is readable when either socket has a connection. */
static bool add_database_port(int fd, int port, int backlog) {
    struct sockaddr_in address = {AF_INET, htons(port), {htonl(INADDR_LOOPBACK)}};
    int tcp = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    int local = fcntl(fd, F_DUPFD_CLOEXEC, 0), both = epoll_create1(0);
    if (setsockopt(tcp, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int)) ||
        setsockopt(tcp, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int)) ||
        bind(tcp, (struct sockaddr *)&address, sizeof address) || REAL(listen)(tcp, backlog) ||
        epoll_ctl(both, EPOLL_CTL_ADD, tcp, &(struct epoll_event){EPOLLIN, {.fd = tcp}}) ||
        epoll_ctl(both, EPOLL_CTL_ADD, local, &(struct epoll_event){EPOLLIN, {.fd = local}}) ||
        dup3(both, fd, O_CLOEXEC) < 0)
        return false;
    close(both);
    database_listeners = (__typeof__(database_listeners)){fd, local, tcp};
    pthread_atfork(NULL, NULL, close_database_listeners);
    return true;
}

int listen(int fd, int backlog) {
    const char *port = is_database && database_listeners.both < 0 ? getenv("SPARE_SHIM_PORT") : NULL;
    int result = REAL(listen)(fd, backlog);
    if (result || !port || add_database_port(fd, atoi(port), backlog)) return result;
    fprintf(stderr, "spare shim: the database cannot listen on 127.0.0.1:%s: %m\n", port);
    _exit(127);
}

static bool has_database_port(int fd) { return fd >= 0 && fd == database_listeners.both; }

static int accept_for_database(struct sockaddr *from, socklen_t *size, int flags) {
    struct epoll_event ready;
    if (REAL(epoll_wait)(database_listeners.both, &ready, 1, 0) != 1) return errno = EAGAIN, -1;
    int fd = REAL(accept4)(ready.data.fd, NULL, NULL, flags);
    if (fd < 0) return fd;
    if (fd < DESCRIPTORS_MAX) awaits_login[fd] = ready.data.fd == database_listeners.tcp;
    if (from) memset(from, 0, *size), from->sa_family = AF_UNIX, *size = sizeof from->sa_family;
    return fd;
}

/* `root` is the store's account, whose writes nothing restricts. At the port, that name means an ordinary account. */
static void rewrite_login(int fd, char *message, ssize_t size) {
    static const char parameter[] = "user\0root", name[] = "root";
    if (!is_database || size <= TLS_REQUEST_BYTES || fd >= DESCRIPTORS_MAX || !awaits_login[fd]) return;
    awaits_login[fd] = false;
    char *user = message + MARIADB_LOGIN_USER_AT;
    if (EXPORTED("PostmasterMain"))
        user = (user = memmem(message, size, parameter, sizeof parameter)) ? user + sizeof "user" : NULL;
    if (user && user + sizeof name <= message + size && !memcmp(user, name, sizeof name))
        memcpy(user, ROOT_STAND_IN, sizeof name);
}
