<?php
// Creates the database, and the authors alice and bob. Each password is the user's name and "-secret".

$dir = getenv('WORDPRESS_DIR');
(new mysqli('localhost', 'root', '', socket: "$dir/mariadb.sock"))->query('CREATE DATABASE wordpress');

define('WP_INSTALLING', true);
require "$dir/site/wp-load.php";
require ABSPATH . 'wp-admin/includes/upgrade.php';

wp_install('Blog', 'admin', 'admin@example.com', false);
foreach (['alice', 'bob'] as $name) {
    wp_insert_user(['user_login' => $name, 'user_pass' => "$name-secret", 'role' => 'author']);
}
