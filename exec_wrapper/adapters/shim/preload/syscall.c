/* System calls that programs make through syscall(), because older C libraries have no function for them. */

long syscall(long number, ...) {
    long a[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) a[index] = va_arg(list, long);
    va_end(list);
    if (number == SYS_getrandom && in_request()) return draw((void *)a[0], a[1]);
    if (number == SYS_statx) return statx(a[0], (char *)a[1], a[2], a[3], (void *)a[4]);
    if (number == SYS_copy_file_range) return copy_file_range(a[0], (void *)a[1], a[2], (void *)a[3], a[4], a[5]);
    /* A program that has its own mmap() makes these calls. */
    if (number == SYS_mmap) return checked((long)mmap((void *)a[0], a[1], a[2], a[3], a[4], a[5]));
    if (number == SYS_mprotect) return mprotect((void *)a[0], a[1], a[2]);
    if (number == SYS_renameat2) return override_renameat2(a[0], a[1], a[2], a[3], a[4], a[5]);
    /* Operations in a ring would bypass the shim. Libraries fall back to ordinary calls. */
    if (number == SYS_io_uring_setup && is_application()) return errno = ENOSYS, -1;
    if (number == SYS_timerfd_settime) note_timer_file(0);
    int command = a[1] & FUTEX_CMD_MASK;
    if (number == SYS_futex && (command == FUTEX_WAIT || command == FUTEX_WAIT_BITSET)) return wait_on_futex(a);
    return checked(REAL(syscall)(number, a[0], a[1], a[2], a[3], a[4], a[5]));
}
