/* Prints how far each call advances the wall clock. Only the directory `store` is state. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

static long now_ns(void) {
    struct timespec now;
    return clock_gettime(CLOCK_REALTIME, &now), now.tv_sec * 1000000000 + now.tv_nsec / 1000 * 1000;
}

#define SHOW(label, call) do { long start = now_ns(); call; printf("%s %s %ld\n", label, #call, now_ns() - start); } while (0)

int main(void) {
    int store = open("store", O_RDONLY);
    SHOW("yes", creat("store/a", 0600));
    SHOW("yes", openat(store, "b", O_CREAT | O_WRONLY, 0600));
    SHOW("yes", open("store/a", O_TRUNC | O_WRONLY));
    SHOW("yes", fopen("store/c", "w"));
    SHOW("yes", mkdir("store/d", 0700));
    SHOW("yes", mkdirat(store, "e", 0700));
    SHOW("no", creat("outside", 0600));
    SHOW("yes", rename("outside", "store/f"));
    SHOW("yes", renameat(AT_FDCWD, "store/f", store, "g"));
    SHOW("yes", renameat2(AT_FDCWD, "store/g", store, "h", RENAME_NOREPLACE));
    SHOW("yes", link("store/h", "store/i"));
    SHOW("yes", linkat(AT_FDCWD, "store/h", store, "j", 0));
    SHOW("yes", symlink("a", "store/k"));
    SHOW("yes", symlinkat("a", store, "l"));
    SHOW("no", mkdir("store/d", 0755));
    SHOW("no", mkdir("cache", 0700));
    SHOW("no", open("store/a", O_CREAT | O_WRONLY | O_APPEND, 0600));
    SHOW("no", creat("store/a-wal", 0600));
    SHOW("no", creat("store/a-shm", 0600));
    SHOW("no", now_ns());
}
