<?php

// Counts in one locked session, once for each line of input. The argument is the port.

declare(strict_types=1);

set_error_handler(fn (int $level, string $message): never => throw new ErrorException($message, 0, $level));
ini_set('session.save_handler', 'redis');
ini_set('session.save_path', "tcp://127.0.0.1:$argv[1]");
ini_set('redis.session.locking_enabled', '1');
ini_set('redis.session.lock_expire', '600');
ini_set('redis.session.lock_retries', '-1');

while (fgets(STDIN) !== false) {
    session_id('shared');
    session_start();
    $count = $_SESSION['count'] = ($_SESSION['count'] ?? 0) + 1;
    session_write_close();
    fwrite(STDOUT, "$count\n");
}
