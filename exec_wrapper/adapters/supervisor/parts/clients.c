/* The connections of a kept server's clients. Only the adapter reads them, and only between two commands. So a write to
 * one wakes nobody and changes no store, and the supervisor need not look for either. A message to many clients is
 * mostly such writes. The shim makes most of them without any stop; see its writes.c.
 *
 * The page's `client_port` is 0 if the server has no port, or if a supervised process may be one of its clients.
 */

#define KNOWN_SOCKETS 8192

static unsigned client_send_count;

/* Call this for each connect(). */
static void note_own_client(const struct thread *one) {
    union internet_address server = {0};
    read_memory(one, one->entry.rsi, &server, offsetof(struct sockaddr_in, sin_addr));
    if (has_client_port(&server)) page->client_port = 0;
}

/* Returns whether the call that is being handled sends to a client. */
static bool sends_to_client(const struct thread *one) {
    static struct { ino_t inode; bool is_client; } sockets[KNOWN_SOCKETS];
    long number = one->entry.orig_rax;
    bool sends = number == SYS_write || number == SYS_writev || number == SYS_sendto || number == SYS_sendmsg;
    if (!page->client_port || !sends || !S_ISSOCK(used_file.st_mode)) return false;
    __typeof__(*sockets) *known = &sockets[used_file.st_ino % KNOWN_SOCKETS];
    if (known->inode != used_file.st_ino) {
        int file = borrow(one->process, one->entry.rdi);
        known->inode = used_file.st_ino, known->is_client = leads_to_client(file), close(file);
    }
    return known->is_client;
}
