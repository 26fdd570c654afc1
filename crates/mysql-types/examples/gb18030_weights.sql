-- Lists the weights in `gb18030_chinese_ci` that do not follow from a character's own code, as input
-- for `collation_tables.rs`. Run it on MySQL. Each line has the form `4E2D;FFA09BC1`.

WITH RECURSIVE bytes (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM bytes WHERE n < 255),
codes AS (
    SELECT plane.n << 16 | high.n << 8 | low.n AS code FROM bytes plane, bytes high, bytes low
    WHERE plane.n <= 16
),
characters AS (
    SELECT code, CONVERT(CHAR(code USING utf32) USING gb18030) AS text FROM codes
    WHERE 127 < code AND code NOT BETWEEN 55296 AND 57343 -- Surrogates are not characters.
)
SELECT CONCAT(HEX(code), ';', HEX(WEIGHT_STRING(text))) FROM characters
-- Han characters have a pinyin weight, and lower-case letters have the weight of their capital.
WHERE HEX(WEIGHT_STRING(text)) LIKE 'FFA0____' OR HEX(UPPER(text)) <> HEX(text)
    -- The weights use the 2005 edition's codes. The 2022 edition changed some in these ranges.
    OR code BETWEEN 0x9FB4 AND 0x9FBB OR code BETWEEN 0xE78D AND 0xE864
    OR code BETWEEN 0xFE10 AND 0xFE19
ORDER BY code;
