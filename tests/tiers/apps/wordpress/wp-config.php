<?php
// Replaces Debian's file, which reads its settings from /etc/wordpress.

define('DB_HOST', 'localhost:' . getenv('WORDPRESS_DIR') . '/mariadb.sock');
define('DB_NAME', 'wordpress');
define('DB_USER', 'root');
define('DB_PASSWORD', '');
define('WP_CONTENT_DIR', getenv('WORDPRESS_DIR') . '/content');
define('WP_SITEURL', getenv('WORDPRESS_URL'));
define('DISABLE_WP_CRON', true);
$table_prefix = 'wp_';

// The filters keep WordPress from sending requests or mail. The action stands for a faulty plugin.
require_once ABSPATH . 'wp-includes/plugin.php';
add_filter('pre_http_request', fn () => new WP_Error('offline'));
add_filter('pre_wp_mail', fn () => false);
add_action('save_post', function (int $id, WP_Post $post): void {
    if ($post->post_title === 'Plugin fails') {
        throw new RuntimeException('cannot announce the post');
    }
}, 10, 2);

require_once ABSPATH . 'wp-settings.php';
