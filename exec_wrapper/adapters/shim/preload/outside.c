/* Mail and outside calls. The adapter takes them at sockets of its own (outside/terminator.py), but cannot see which
 * lane or thread a connection comes from. To the shim, such a connection is a write.
 */

/* Between the requests of the first lane, the adapter refuses the mail or the call, and tells the operator. */
static bool admit_connection(const struct sockaddr *to, socklen_t size) {
    if (leaves_lane(to, size)) return note_refusal(), false;
    if (!is_application() || !(page->lane || open_generation())) return true;
    if (!note_connection(to, size)) return true;
    if (is_restricted()) return note_refusal(), false;
    if (is_stray()) report_stray();
    return true;
}

/* A domain has no name server, so a name fails unless a rule has put it into /etc/hosts. */
static void note_unknown_host(const char *host, const char *port) {
    if (!host || !in_application() || !strchr(host, '.')) return;
    int saved = errno;
    snprintf(page->unknown_host, sizeof page->unknown_host, "%s:%s", host, port ? port : "");
    errno = saved;
}

int getaddrinfo(const char *host, const char *port, const struct addrinfo *hints, struct addrinfo **found) {
    int error = REAL(getaddrinfo)(host, port, hints, found);
    /* A domain's names have only IPv4 addresses, so a look-up for IPv6 fails for a listed one too. */
    if (error && !(hints && (hints->ai_flags & AI_NUMERICHOST || hints->ai_family == AF_INET6)))
        note_unknown_host(host, port);
    return error;
}

int gethostbyname_r(const char *host, struct hostent *entry, char *buffer, size_t size, struct hostent **found,
                    int *cause) {
    int error = REAL(gethostbyname_r)(host, entry, buffer, size, found, cause);
    if (!*found && error != ERANGE) note_unknown_host(host, NULL);
    return error;
}
