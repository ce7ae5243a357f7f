/* The connections of a kept server's clients. Only the adapter reads them, and only between two commands. So a write to
 * one wakes nobody and changes no store, and the supervisor need not look for either. A message to many clients is
 * mostly such writes.
 */

#define KNOWN_SOCKETS 8192
#define SENDS_PER_POINT 16 /* Some count like any other, so that a flood of messages is spread over several runs. */

static unsigned client_send_count;
static unsigned server_port; /* 0 if there is none, or if a supervised process may be one of its clients */

static unsigned port_of(const struct sockaddr_in6 *address) {
    bool has_port = address->sin6_family == AF_INET || address->sin6_family == AF_INET6;
    return has_port ? ntohs(address->sin6_port) : 0; /* It has the same place in both. */
}

/* Call this for each connect(). */
static void note_own_client(const struct thread *one) {
    struct sockaddr_in6 server = {0};
    read_memory(one, one->entry.rsi, &server, offsetof(struct sockaddr_in6, sin6_flowinfo));
    if (port_of(&server) == server_port) server_port = 0;
}

static bool is_accepted_by_server(const struct thread *one, int descriptor) {
    struct sockaddr_in6 own = {0};
    socklen_t size = sizeof own;
    int file = borrow(one->process, descriptor);
    getsockname(file, (struct sockaddr *)&own, &size), close(file);
    return port_of(&own) == server_port;
}

/* Returns whether the call that is being handled sends to a client. */
static bool sends_to_client(const struct thread *one) {
    static struct { ino_t inode; bool is_client; } sockets[KNOWN_SOCKETS];
    long number = one->entry.orig_rax;
    bool sends = number == SYS_write || number == SYS_writev || number == SYS_sendto || number == SYS_sendmsg;
    if (!server_port || !sends || !S_ISSOCK(used_file.st_mode)) return false;
    __typeof__(*sockets) *known = &sockets[used_file.st_ino % KNOWN_SOCKETS];
    if (known->inode != used_file.st_ino) known->is_client = is_accepted_by_server(one, one->entry.rdi);
    return known->inode = used_file.st_ino, known->is_client;
}
