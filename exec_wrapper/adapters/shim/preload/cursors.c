/* Names the cursors that PL/pgSQL opens without a name. The server would number them over the life of its process, which
 * differs between replicas and in a replay, and a function may return such a name to its client.
 */

/* A variable keeps the name of its closed cursor and may open it again, so no number is used twice in a step. */
static const char *cursor_name(char *name) {
    static uint64_t step, count;
    if (step != page->generation) step = page->generation, count = 0;
    do sprintf(name, "<unnamed portal %lu>", ++count);
    while (SERVER(void *(*)(const char *), "GetPortalByName")(name));
    return name;
}

#define NAMING_CURSOR(function) \
    static long naming_##function(const char *given, long b, long c, long d) { \
        char name[64]; \
        return SERVER(long (*)(const char *, long, long, long), #function)(given && *given ? given : cursor_name(name), b, c, d); }
NAMING_CURSOR(SPI_cursor_open_with_paramlist) NAMING_CURSOR(SPI_cursor_parse_open)

/* The server has preloaded PL/pgSQL; see sql/server.py. */
static void name_cursors(void) {
    Dl_info place;
    void *map;
    if (!dladdr1(EXPORTED("plpgsql_call_handler"), &place, &map, RTLD_DL_LINKMAP)) return;
    redirect_calls(map, EXPORTED("SPI_cursor_open_with_paramlist"), naming_SPI_cursor_open_with_paramlist);
    redirect_calls(map, EXPORTED("SPI_cursor_parse_open"), naming_SPI_cursor_parse_open);
}
