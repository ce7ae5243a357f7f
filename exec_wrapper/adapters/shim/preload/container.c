/* What the programs of a container image need, since their commands and configuration are not ours. All of it is off
 * unless container/runtime.py has set SPARE_SHIM_KEEPS.
 */

#define LANE_PORT_BASE 61000 /* above the ports that the kernel chooses */
#define GROUPS_MAX 256
#define COMMAND_BYTES_MAX 131072

static struct {
    struct kept kept;
    uint16_t port;        /* for HTTP, in network order */
    char *launch, *launch_path;
    size_t launch_bytes;
    uint64_t digest;      /* of the command line; as `Launch.digest` */
} container;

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

static bool has_port(const struct sockaddr *address, socklen_t size, uint16_t port) {
    return container.port && address && size >= sizeof(struct sockaddr_in) &&
           (address->sa_family == AF_INET || address->sa_family == AF_INET6) && !memcmp(address->sa_data, &port, 2);
}

static uint16_t lane_port(void) { return page && page->lane ? htons(LANE_PORT_BASE + page->lane) : container.port; }

static int really_bind(int fd, const struct sockaddr *address, socklen_t size) { return REAL(syscall)(SYS_bind, fd, address, size); }

int bind_in_container(int fd, const struct sockaddr *address, socklen_t size) __asm__("bind");
int bind_in_container(int fd, const struct sockaddr *address, socklen_t size) {
    if (container.kept.count) lift_uwsgi_limits();
    if (!address || (address->sa_family != AF_INET && address->sa_family != AF_INET6)) return really_bind(fd, address, size);
    union internet_address own = {0};
    memcpy(&own, address, size = size < sizeof own ? size : sizeof own);
    if (bind_to_agreed_port(fd, own, size, really_bind)) return 0;
    if (!container.kept.count) return really_bind(fd, address, size);
    bool is_http = has_port(address, size, container.port);
    if (is_http) own.four.sin_port = lane_port();
    /* Docker gives each start a new network, without the closed connections of the last one. */
    if (is_http) setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
    int result = really_bind(fd, &own.any, size);
    if (result && errno == EADDRINUSE && narrow_to_loopback(&own) && (result = really_bind(fd, &own.any, size)))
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
    if (!kept || !port || !path || !read_kept(&container.kept, kept)) return;
    container.port = htons(atoi(port)), container.launch_path = strdup(path);
    if (is_daemon() || (open_generation() && !page->parked->digest)) return;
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
