/* Where a connection leads. */

static bool is_database_address(const struct sockaddr_un *server, socklen_t size) {
    size_t start = offsetof(struct sockaddr_un, sun_path);
    return size > start && server->sun_family == AF_UNIX &&
           (memmem(server->sun_path, size - start, "/mysqld.sock", 12) ||
            memmem(server->sun_path, size - start, "/.s.PGSQL.", 10));
}

/* Returns the IPv4 address that `address` means, or zeros. Java reaches such addresses through IPv6 sockets. */
static struct sockaddr_in as_ipv4(const void *address, socklen_t size) {
    struct sockaddr_in four = {0};
    struct sockaddr_in6 six = {0};
    memcpy(&six, address, size < sizeof six ? size : sizeof six);
    if (six.sin6_family == AF_INET) memcpy(&four, &six, sizeof four);
    if (six.sin6_family == AF_INET6 && IN6_IS_ADDR_V4MAPPED(&six.sin6_addr))
        four = (struct sockaddr_in){AF_INET, six.sin6_port, {six.sin6_addr.s6_addr32[3]}};
    return four;
}

static bool is_database_port(const void *server, socklen_t size) {
    unsigned port = ntohs(as_ipv4(server, size).sin_port);
    return port && (port == REDIS_PORT || port == page->database_ports[0] || port == page->database_ports[1]);
}

#define SENDMAIL_SOCKET "/spare-sendmail.sock"

static bool is_terminator(const struct sockaddr *to, socklen_t size) {
    if (size < sizeof(struct sockaddr_in)) return false;
    if (to->sa_family == AF_UNIX) return memmem(to, size, SENDMAIL_SOCKET, sizeof SENDMAIL_SOCKET - 1);
    struct sockaddr_in four = as_ipv4(to, size);
    for (int index = 0; four.sin_port && index < TERMINATORS_MAX; index++)
        if (!memcmp(page->terminators[index], (char *)&four + sizeof four.sin_family, sizeof *page->terminators)) return true;
    return false;
}

/* The C library looks for nscd and syslog at sockets of their own. */
static bool may_be_application(const struct sockaddr *to, socklen_t size) {
    bool is_system = to->sa_family == AF_UNIX && (memmem(to, size, "/nscd/", 6) || memmem(to, size, "/dev/log", 8));
    return !is_system && !is_database_address((const void *)to, size) && !is_database_port(to, size);
}

/* Tells the adapter what it must know during the run of a daemon. Returns whether this is a mail or an outside call. */
static bool note_connection(const struct sockaddr *to, socklen_t size) {
    bool is_outside = is_terminator(to, size);
    if (!is_outside && is_daemon() && may_be_application(to, size)) count(&page->local_calls);
    if (is_outside && page->daemon && !is_daemon()) page->has_server_called = true;
    return is_outside;
}

union internet_address { struct sockaddr any; struct sockaddr_in four; struct sockaddr_in6 six; };

static bool has_client_port(const union internet_address *address) {
    bool has_port = address->any.sa_family == AF_INET || address->any.sa_family == AF_INET6;
    return has_port && page->client_port && ntohs(address->four.sin_port) == page->client_port; /* Both have it there. */
}

/* Whether this is the connection of a kept server's client, which only the adapter reads. */
static bool leads_to_client(int fd) {
    union internet_address own = {0};
    return !getsockname(fd, &own.any, &(socklen_t){sizeof own}) && has_client_port(&own);
}

#define SENDS_PER_POINT 16 /* Some count like any other, so that a flood of messages is spread over several runs. */

#define PORT_STREAM (UINT32_MAX - 2)
#define FIRST_AGREED_PORT 61100 /* above the ports of lanes, and those that the kernel gives to clients */

/* A program that asks for any port may store or show the one that it gets. Returns whether the socket is now bound. */
static bool bind_to_agreed_port(int fd, union internet_address own, socklen_t size,
                                int (*bind_to)(int, const struct sockaddr *, socklen_t)) {
    int type = 0, reuses = 0, result = -1;
    uint32_t start[16];
    if (!in_request() || page->lane || (own.any.sa_family != AF_INET && own.any.sa_family != AF_INET6) || own.four.sin_port)
        return false;
    getsockopt(fd, SOL_SOCKET, SO_TYPE, &type, &(socklen_t){sizeof type});
    getsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &reuses, &(socklen_t){sizeof reuses});
    /* A closed connection would block its port for a minute of real time. With UDP, the option shares an open port. */
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){type == SOCK_STREAM}, sizeof(int));
    random_block(PORT_STREAM, 0, 0, start);
    /* The ports of a request are consecutive, since that option lets sockets share one until they listen. */
    for (int tries = 0; result && (!tries || errno == EADDRINUSE) && tries < 1000; tries++) {
        uint32_t number = start[0] + count(&page->draws[(program_hash() + PORT_STREAM) % STREAM_SLOTS]);
        own.four.sin_port = htons(FIRST_AGREED_PORT + number % (65536 - FIRST_AGREED_PORT));
        result = bind_to(fd, &own.any, size);
    }
    /* The connections of a listener inherit the option, and need it too. */
    if (result || type != SOCK_STREAM) setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &reuses, sizeof reuses);
    return !result;
}

/* The adapter takes outside calls on ports 80 and 443 of one address, which keeps a server from binding all. */
static bool narrow_to_loopback(union internet_address *own) {
    if (own->any.sa_family == AF_INET && !own->four.sin_addr.s_addr)
        return own->four.sin_addr.s_addr = htonl(INADDR_LOOPBACK), true;
    if (own->any.sa_family != AF_INET6 || !IN6_IS_ADDR_UNSPECIFIED(&own->six.sin6_addr)) return false;
    return memcpy(own->six.sin6_addr.s6_addr + 10, "\xff\xff\x7f\0\0\1", 6), true;
}
