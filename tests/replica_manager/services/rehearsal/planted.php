<?php
// Each value of ?page= is one source of divergence, or touches one stated limit.
$data = '/var/lib/dokuwiki/data';
switch ($_GET['page'] ?? '') {
case 'clock':
    preg_match('/btime (\d+)/', file_get_contents('/proc/stat'), $boot);
    echo 'Generated at ', date('Y-m-d H:i:s', $boot[1] + (int) ceil((float) file_get_contents('/proc/uptime')));
    break;
case 'random':
    file_put_contents("$data/token", 'token ' . file_get_contents('/proc/sys/kernel/random/uuid'));
    break;
case 'memory':
    $memory = shm_attach(1);
    shm_put_var($memory, 1, $count = shm_has_var($memory, 1) ? shm_get_var($memory, 1) + 1 : 1);
    echo "Visit $count";
    break;
case 'static':
    echo 'Key ', bin2hex(shell_exec('/bin/busybox head -c 16 /dev/urandom'));
    break;
case 'order':
    $salt = file_get_contents('/proc/1/stat');
    $items = range(1, 30);
    usort($items, fn($first, $second) => strcmp(md5($salt . $first), md5($salt . $second)));
    echo implode(', ', $items);
    break;
case 'upload':
    file_put_contents('/var/tmp/upload', 'content');
    break;
case 'download':
    echo @file_get_contents('/var/tmp/upload');
    break;
case 'background':
    exec("(sleep 0.1; date >> $data/job) > /dev/null 2>&1 &");
    break;
case 'daemon':
    exec("(sleep 1000; date >> $data/job) > /dev/null 2>&1 &");
    break;
case 'duration':
    header('X-Response-Time: ' . file_get_contents('/proc/sys/kernel/random/uuid'));
    break;
case 'look-up':
    // What a resolver does in a domain.  This stays in the instance's own network namespace.
    @fwrite(stream_socket_client('udp://127.0.0.1:53'), 'query');
    break;
case 'mail':
    mail('ann@user.test', 'Hello', 'Text', 'From: planted@wiki.test');
    break;
case 'link':
    link("$data/token", "$data/second");
    break;
default:
    echo 'At ', date('c'), ': ', bin2hex(random_bytes(8));
}
