/* Prints the birth of older files after each call. The test has made them, and only "store" is state. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>

static void show(const char *path) {
    struct statx status = {0};
    statx(AT_FDCWD, path, 0, STATX_BTIME, &status);
    printf("%s %lld\n", path, status.stx_btime.tv_sec);
}

int main(void) {
    rename("renamed", "store/renamed"), show("store/renamed");
    link("linked", "store/linked"), show("store/linked");
    linkat(AT_FDCWD, "linked_at", AT_FDCWD, "store/linked_at", 0), show("store/linked_at");
    renameat2(AT_FDCWD, "store/exchanged", AT_FDCWD, "exchanged", RENAME_EXCHANGE), show("store/exchanged");
    rename("tree", "store/tree"), show("store/tree/inner/file");
    close(creat("store/created", 0644)), show("store/created");
    rename("store/old", "store/still_old"), show("store/still_old");
    rename("old", "still_old"), show("still_old");
    close(creat("store/unborn", 0644)), utimensat(AT_FDCWD, "store/unborn", (struct timespec[]){{5}, {5}}, 0), show("store/unborn");
}
