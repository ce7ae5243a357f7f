/* What the programs of a container image need, since their commands and configuration are not ours. All of it is off
 * unless container/runtime.py has set SPARE_SHIM_KEEPS.
 */

#define LANE_PORT_BASE 61000 /* above the ports that the kernel chooses */
#define KEPT_MAX 48
#define GROUPS_MAX 256
#define COMMAND_BYTES_MAX 131072

static struct {
    char *kept[KEPT_MAX]; /* NAME=VALUE, which every new program must have */
    size_t kept_count, kept_bytes;
    uint16_t port;        /* for HTTP, in network order */
    char *launch, *launch_path;
    size_t launch_bytes;
    uint64_t digest;      /* of the command line; as `Launch.digest` */
} container;

/* ---- The environment. `su -`, `env -i` and `export PYTHONPATH=...` would all remove the shim or a hook. ---- */

/* Returns the separator if the variable is a list, or else 0. */
static char list_separator(const char *variable) {
    size_t size = strcspn(variable, "=");
    if (memmem(variable, size, "OPT", 3)) return ' ';
    static const char *const endings[] = {"PATH=", "LIB=", "PRELOAD=", "TUNABLES="};
    for (size_t index = 0; index < sizeof endings / sizeof *endings; index++)
        if (memmem(variable, size + 1, endings[index], strlen(endings[index]))) return ':';
    return 0;
}

/* The size of the buffer for `with_kept`, in pointers. It is on the stack, because the caller may follow a vfork(). */
static size_t kept_space(char *const environment[]) {
    if (!container.kept_count) return 0;
    size_t bytes = container.kept_bytes;
    for (; environment && *environment; environment++) bytes += list_separator(*environment) ? strlen(*environment) : 0;
    return KEPT_MAX + 2 + bytes / sizeof(char *);
}

static char *const *with_kept(char *const environment[], char *extended[]) {
    size_t size = 0;
    for (; environment && environment[size]; size++) extended[size] = environment[size];
    char *text = (char *)(extended + size + KEPT_MAX + 1);
    for (size_t index = 0; index < container.kept_count; index++) {
        char *kept = container.kept[index], separator = list_separator(kept);
        size_t start = strcspn(kept, "=") + 1, at = 0;
        while (at < size && strncmp(extended[at], kept, start)) at++;
        if (at == size) extended[size++] = kept;
        else if (!extended[at][start]) extended[at] = kept;
        else if (separator && !strstr(extended[at] + start, kept + start)) {
            char *own = extended[at] + start;
            text = stpcpy(extended[at] = text, kept);
            *text++ = separator;
            text = stpcpy(text, own) + 1;
        }
    }
    extended[size] = NULL;
    return extended;
}

/* ---- Workers. Requests arrive one at a time, so further workers only take memory. ---- */

static const struct { const char *program, *option; char value; } worker_options[] = {
    {"gunicorn", "-w", '1'}, {"gunicorn", "--workers", '1'}, {"gunicorn", "--max-requests", '0'},
    {"gunicorn", "-t", '0'}, {"gunicorn", "--timeout", '0'},
    {"uvicorn", "--workers", '1'}, {"fastapi", "--workers", '1'}, {"granian", "--workers", '1'},
    {"hypercorn", "-w", '1'}, {"hypercorn", "--workers", '1'}, {"puma", "-w", '1'}, {"puma", "--workers", '1'},
    {"starman", "--workers", '1'}, {"uwsgi", "--max-requests", '0'},
};

/* Changes the numbers in place, with leading zeros. The server's name may follow those of an interpreter or `tini`. */
static void reduce_workers(char *command, char *end) {
    for (size_t index = 0; index < sizeof worker_options / sizeof *worker_options; index++) {
        size_t size = strlen(worker_options[index].option);
        bool is_named = false;
        for (char *word = command; word < end; word += strlen(word) + 1) {
            char *slash = strrchr(word, '/');
            is_named |= !strcmp(slash ? slash + 1 : word, worker_options[index].program);
            if (!is_named || strncmp(word, worker_options[index].option, size)) continue;
            char *number = word + size + (!word[size] || word[size] == '=');
            size_t digits = number < end ? strspn(number, "0123456789") : 0;
            if (!digits || number[digits] || strspn(number, "0") == digits) continue;
            memset(number, '0', digits);
            number[digits - 1] = worker_options[index].value;
        }
    }
}

/* These end a worker, which counts as a crash. `harakiri` even compares a request's agreed time with the real clock. */
static const char *const uwsgi_limits[] = {
    "harakiri", "mule-harakiri", "spooler-harakiri", "max-requests", "max-worker-lifetime", "idle",
    "reload-on-as", "reload-on-rss", "evil-reload-on-as", "evil-reload-on-rss",
};

/* uWSGI takes options from arguments, variables and files in several formats. It has read all of them when it binds a
 * socket, and has not forked yet. It exports these two functions for its plug-ins. */
static void lift_uwsgi_limits(void) {
    char *(*given)(const char *) = EXPORTED("uwsgi_get_exported_opt");
    int (*set)(const char *, const char *) = given ? EXPORTED("uwsgi_manage_opt") : NULL;
    if (!set) dlerror(); /* The program must not find our error. */
    for (size_t index = 0; set && index < sizeof uwsgi_limits / sizeof *uwsgi_limits; index++)
        if (given(uwsgi_limits[index])) set(uwsgi_limits[index], "0");
}

/* ---- The server's port, and how the server was started. An additional lane repeats that, on another port. ---- */

/* Servers overwrite their arguments and environment with a title, so this copies them at the start. */
static void record_launch(const char *command, size_t size) {
    char program[PATH_MAX] = "", directory[PATH_MAX];
    gid_t groups[GROUPS_MAX];
    int group_count = getgroups(GROUPS_MAX, groups), argument_count = 0;
    if (group_count < 0 || readlink("/proc/self/exe", program, PATH_MAX - 1) < 0 || !getcwd(directory, PATH_MAX)) return;
    FILE *record = open_memstream(&container.launch, &container.launch_bytes);
    if (!record) return;
    for (size_t at = 0; at < size; at++) argument_count += !command[at], container.digest = container.digest * 1099511628211 + (uint8_t)command[at];
    fprintf(record, "%d %d %u %u", REAL(getpid)(), argument_count, getuid(), getgid());
    while (group_count) fprintf(record, " %u", groups[--group_count]);
    fprintf(record, "%c%s%c%s%c", 0, program, 0, directory, 0);
    fwrite(command, 1, size, record);
    for (char **variable = environ; *variable; variable++) fwrite(*variable, 1, strlen(*variable) + 1, record);
    fputc('.', record);
    REAL(fclose)(record);
}

static void publish_launch(void) {
    int fd = container.launch ? REAL(open)(container.launch_path, O_WRONLY | O_TRUNC | O_CLOEXEC) : -1;
    if (fd >= 0) REAL(write)(fd, container.launch, container.launch_bytes), close(fd);
}

union internet_address { struct sockaddr any; struct sockaddr_in four; struct sockaddr_in6 six; };

static bool has_port(const struct sockaddr *address, socklen_t size, uint16_t port) {
    return container.port && address && size >= sizeof(struct sockaddr_in) &&
           (address->sa_family == AF_INET || address->sa_family == AF_INET6) && !memcmp(address->sa_data, &port, 2);
}

static uint16_t lane_port(void) { return page && page->lane ? htons(LANE_PORT_BASE + page->lane) : container.port; }

/* The adapter takes outside calls on ports 80 and 443 of one address, which keeps a server from binding all. */
static bool narrow_to_loopback(union internet_address *own) {
    if (own->any.sa_family == AF_INET && !own->four.sin_addr.s_addr)
        return own->four.sin_addr.s_addr = htonl(INADDR_LOOPBACK), true;
    if (own->any.sa_family != AF_INET6 || !IN6_IS_ADDR_UNSPECIFIED(&own->six.sin6_addr)) return false;
    return memcpy(own->six.sin6_addr.s6_addr + 10, "\xff\xff\x7f\0\0\1", 6), true;
}

int bind_in_container(int fd, const struct sockaddr *address, socklen_t size) __asm__("bind");
int bind_in_container(int fd, const struct sockaddr *address, socklen_t size) {
    if (container.kept_count) lift_uwsgi_limits();
    if (!container.kept_count || !address || (address->sa_family != AF_INET && address->sa_family != AF_INET6))
        return REAL(syscall)(SYS_bind, fd, address, size);
    union internet_address own = {0};
    memcpy(&own, address, size = size < sizeof own ? size : sizeof own);
    bool is_http = has_port(address, size, container.port);
    if (is_http) own.four.sin_port = lane_port();
    /* Docker gives each start a new network, without the closed connections of the last one. */
    if (is_http) setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
    int result = REAL(syscall)(SYS_bind, fd, &own, size);
    if (result && errno == EADDRINUSE && narrow_to_loopback(&own) && (result = REAL(syscall)(SYS_bind, fd, &own, size)))
        errno = EADDRINUSE;
    if (!result && is_http && !page->lane) publish_launch();
    return result;
}

int name_in_container(int fd, struct sockaddr *address, socklen_t *size) __asm__("getsockname");
int name_in_container(int fd, struct sockaddr *address, socklen_t *size) {
    socklen_t capacity = size ? *size : 0;
    int result = REAL(syscall)(SYS_getsockname, fd, address, size);
    if (!result && has_port(address, capacity, lane_port())) memcpy(address->sa_data, &container.port, 2);
    return result;
}

/* A request that an additional lane makes to its own site would arrive in the first lane. */
static bool leaves_lane(const struct sockaddr *to, socklen_t size) {
    return has_port(to, size, container.port) && page->lane;
}

static void enter_container(void) {
    const char *kept = getenv("SPARE_SHIM_KEEPS"), *port = getenv("SPARE_SHIM_PORT"), *path = getenv("SPARE_SHIM_LAUNCH");
    if (!kept || !port || !path || asprintf(container.kept, "SPARE_SHIM_KEEPS=%s", kept) < 0) return;
    container.kept_count = 1, container.kept_bytes = strlen(kept) + 2 * KEPT_MAX;
    for (char *rest = strdup(kept); rest && container.kept_count < KEPT_MAX;)
        container.kept[container.kept_count++] = strsep(&rest, "\t");
    container.port = htons(atoi(port)), container.launch_path = strdup(path);
    if (process.mode == DAEMON || (open_generation() && !page->parked->digest)) return;
    /* musl passes no arguments to a constructor, but they lie one after the other, beginning with the program's name. */
    char *copy = malloc(COMMAND_BYTES_MAX), *command = program_invocation_name;
    int fd = REAL(open)("/proc/self/cmdline", O_RDONLY | O_CLOEXEC);
    ssize_t size = fd < 0 || !copy ? 0 : REAL(read)(fd, copy, COMMAND_BYTES_MAX);
    bool is_whole = size > 0 && size < COMMAND_BYTES_MAX && !strcmp(copy, command);
    if (is_whole && !open_generation()) reduce_workers(command, command + size);
    if (is_whole) record_launch(command, size);
    if (fd >= 0) close(fd);
    free(copy);
}
