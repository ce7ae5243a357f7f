/* The variables that load the shim and the hooks. `su -`, `env -i` and `export PYTHONPATH=...` would all remove some. */

#define KEPT_MAX 48

struct kept { char *variables[KEPT_MAX + 1]; size_t count, bytes; }; /* NAME=VALUE, which every new program must have */

/* `text` is the value of SPARE_SHIM_KEEPS. */
static bool read_kept(struct kept *list, const char *text) {
    if (asprintf(list->variables, "SPARE_SHIM_KEEPS=%s", text) < 0) return false;
    list->count = 1, list->bytes = strlen(text) + 2 * KEPT_MAX;
    for (char *rest = strdup(text); rest && list->count < KEPT_MAX;) list->variables[list->count++] = strsep(&rest, "\t");
    return true;
}

/* Returns the separator if the variable is a list, or else 0. */
static char list_separator(const char *variable) {
    size_t size = strcspn(variable, "=");
    if (memmem(variable, size, "OPT", 3)) return ' ';
    if (!strncmp(variable, "GODEBUG=", size + 1)) return ',';
    static const char *const endings[] = {"PATH=", "LIB=", "PRELOAD=", "TUNABLES="};
    for (size_t index = 0; index < sizeof endings / sizeof *endings; index++)
        if (memmem(variable, size + 1, endings[index], strlen(endings[index]))) return ':';
    return 0;
}

/* The size of the buffer for `with_kept`, in pointers. It is on the stack, because the caller may follow a vfork(). */
static size_t kept_space(const struct kept *list, char *const environment[]) {
    if (!list->count) return 0;
    size_t bytes = list->bytes;
    for (; environment && *environment; environment++) bytes += list_separator(*environment) ? strlen(*environment) : 0;
    return KEPT_MAX + 2 + bytes / sizeof(char *);
}

static char *const *with_kept(const struct kept *list, char *const environment[], char *extended[]) {
    size_t size = 0;
    for (; environment && environment[size]; size++) extended[size] = environment[size];
    char *text = (char *)(extended + size + KEPT_MAX + 1);
    for (size_t index = 0; index < list->count; index++) {
        char *kept = list->variables[index], separator = list_separator(kept);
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
